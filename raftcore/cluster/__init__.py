"""Manages several shards on the same hosts: their placement, and the routing of requests to them.

`Registry` stores the desired state of the cluster in a key-value shard. `placement` is a pure planner that
computes the next step from the observed state to the desired state, and `Reconciler` executes those steps.
`Bus` sends a command or a query to any shard from any host.

This package may import only the public API of `raftcore`, and `raftcore.kv`.
"""
