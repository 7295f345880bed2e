"""Process-wide facilities: logging, Prometheus metrics, and tuning of memory and imports.

`Metrics` holds a peer's metrics. The package may import raftcore, `z4sql.tasks` and `z4sql.versions`.
"""
