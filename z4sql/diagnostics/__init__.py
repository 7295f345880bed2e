"""Explains the state of a task and detects conditions that need an operator's attention.

The console, SQL and ``z4t`` share these rules. They are pure functions of data that the caller has already
read. The package may import `z4sql.arguments`, `z4sql.client`, `z4sql.proto` and `z4sql.times`.
"""
