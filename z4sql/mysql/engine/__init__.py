"""Runs lowered SQL in an embedded DuckDB that has no access to files or the network.

`engine.Engine` owns the database and installs the lowering's macros and Python functions. A `RunningQuery`
yields Arrow batches and converts DuckDB's errors into MySQL's. The executor depends only on `interface`, so
that the engine can run in another process. `short_tables` and `retained_plans` let DuckDB reuse the plan of a
query that reads few rows.

This package may import `errors`, `memory`, `values` and `lowering`.
"""
