"""Runs each query's work in DuckDB in an *engine process*, which is killed to stop the query.

DuckDB can neither be interrupted reliably nor limit all of its memory, but a process can. Connections,
planning, scans and the column cache stay in the SQL process.

- `pool` and `handles` run in the SQL process. The pool lends processes to queries and limits their memory.
- `template` is the parent of all engine processes. It starts them, kills them and reports their exits.
- `child` is the program of an engine process, which talks to the SQL process through a `channel`.
"""
