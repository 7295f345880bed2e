"""Finds the key ranges that a query must read, and rejects queries that are unbounded.

`planner.Planner` turns a `BoundQuery` into a `plan.Plan`, from which each table gets a
`requests.ScanRequest`. A range may be too wide but never too narrow. Start with `planner`, which lists the
steps. `evaluator` computes constants, `predicates` and `enclosure` derive `bounds` from conditions, and
`unbounded` explains which bound is missing. `optimizer` and `single_table` find shortcuts, and `explain`
describes the plan.

This package may import `z4sql.mysql.binder`, the layers below it, `catalog` and `z4sql.tasks`.
"""
