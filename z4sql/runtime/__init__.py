"""Process-wide facilities: logging, Prometheus metrics, the memory budget, and tuning of imports.

`Metrics` holds a peer's metrics. The package may import raftcore, `z4sql.tasks` and `z4sql.versions`.
"""
