"""Explains the state of a task and detects conditions that need an operator's attention.

The console and ``z4t`` share these rules. They are pure functions of data that the caller has already read.
The package may import `z4sql.client` and `z4sql.times`.
"""
