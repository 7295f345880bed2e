"""Delivers due tasks to consumers. It runs only on the leader.

`Dispatcher` is the entry point. It starts the other components when this peer becomes the leader. Each part
imports only those that precede it in this list:

- `batching`, `jobs` and `context` are shared. `context` defines the protocols that the peer must provide.
- `leases` tracks the open leases, and proposes acks, nacks and extensions.
- `consumers` holds the state of each client that receives tasks, and preserves it across reconnections.
- `queues` finds due tasks, and leases them to consumers.
- `maintenance` runs schedules, and expires and deletes old tasks.

Leases, attempts and due times are part of the replicated state, so they survive a leader change.

This package may import only the public API of `raftcore`, `z4sql.fairness`, `z4sql.patterns`, `z4sql.proto`
and `z4sql.tasks`.
"""
