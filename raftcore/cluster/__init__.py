"""Manages several shards on the same hosts: their placement, and the routing of requests to them.

`Registry` stores the desired state of the cluster in a key-value shard. `placement` compares the observed
state with the desired state and plans the changes, and `Reconciler` executes those changes. `Bus` sends a
command or a query to any shard from any host.

This package may import only `raftcore.kv` and the public API of `raftcore`.
"""
