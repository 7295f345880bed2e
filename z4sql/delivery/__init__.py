"""Delivers due tasks to consumers. It runs only on the leader.

`Dispatcher` is the entry point. It starts the other components when this peer becomes the leader, and
`context` defines the protocols that the peer must provide. The `DueQueue` of each namespace finds due tasks
and proposes leases for them. A `Consumer` holds the leased tasks until its stream sends them, and
`LeaseTable` proposes acks, nacks and extensions. A consumer's `Renewer` extends leases while it is silent,
and its `Isolation` separates the tasks that crash workers. `Sessions` preserves leases across reconnections,
`AttemptMonitor` enforces timeouts, `Scheduler` creates the tasks of schedules, and `Retention` expires and
deletes old tasks.

Leases, attempts and due times are part of the replicated state, from which `Takeover` loads a new leader's
leases.

This package may import only the public API of `raftcore`, `z4sql.fairness`, `z4sql.patterns`, `z4sql.proto`
and `z4sql.tasks`.
"""
