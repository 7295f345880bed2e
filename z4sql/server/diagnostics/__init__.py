"""Explains the state of a task and detects conditions that need an operator's attention.

The console, SQL and ``z4t`` share these rules. `checks` and `namespaces` read the peer's state, and the other
modules are pure. The package may import `z4sql.tasks`, `z4sql.model`, `z4sql.access` and the lower layers.
"""
