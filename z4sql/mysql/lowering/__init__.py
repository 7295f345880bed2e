"""Translates a bound MySQL query into SQL for DuckDB that behaves as MySQL does.

`statement.lower` returns a `Lowered` query. `expressions.Lowering` walks expressions and produces `Typed`
values, which combine a `tree.Node` with its MySQL type. Operators and functions are in `functions`. An
unknown construct is an error, and is never passed to the engine unchanged.

`scopes` tracks the position within the statement, and `usage` collects the tables and variables that it uses.

This package may import `binder`, the layers below it, `dictionary` and `memory`.
"""
