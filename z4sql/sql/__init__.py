"""The SQL process: a read-only MySQL server over a replica of its peer's tasks.

The subpackages are layers. From the bottom up they are `values`, `parser`, `catalog`, `binder`, `planner`,
`lowering`, `engine`, `scan`, `executor`, `statements` and `wire`. Each may import only the layers below it
and the shared modules `errors`, `memory` and `context`. ``tests/test_architecture.py`` has the exact rules.

`process` connects the layers. `supervisor` and `port` run in the peer, and import none of the layers.
"""
