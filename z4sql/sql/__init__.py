"""The SQL process: a read-only MySQL server over a replica of its peer's tasks.

The subpackages are layers. From the bottom up they are `values`, `parser`, `dictionary`, `binder`,
`lowering`, `engine`, `statements` and `wire`, which form the MySQL front end, and then `catalog`, `planner`,
`scan` and `executor`. ``tests/test_architecture.py`` has the exact rules.

`process` connects the layers. `supervisor` and `port` run in the peer, and import none of the layers.
"""
