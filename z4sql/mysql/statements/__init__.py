"""Runs the statements of a session: queries, SET, SHOW, USE, KILL and prepared statements.

`frontend.Front` receives every statement and passes queries to the application's `runner.QueryRunner`.
`session.Session` holds a connection's settings and variables. `system_rows` computes the rows of the system
tables, and `metering` counts statements.

This package may import `lowering`, `dictionary`, `parser`, `result`, `context`, `values`, `cancellation` and
`errors`.
"""
