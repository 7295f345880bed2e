"""Explains the state of a task and detects conditions that need an operator's attention.

The console, SQL and ``z4t`` only display these results. `z4sql.server.services.alerts` and
`z4sql.server.services.explanations` supply the inputs that are not in the peer's state.
"""
