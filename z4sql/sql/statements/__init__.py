"""Runs the statements of a session: queries, SET, SHOW, USE, KILL and prepared statements.

`frontend.Front` receives every statement and passes queries to the executor. `session.Session` holds a
connection's settings and variables. `system_rows` computes the rows of the system tables, and `metering`
counts statements for the peer's metrics.

This package may import `executor`, the layers below it except `binder`, `planner` and `engine`, and
`z4sql.access.users`.
"""
