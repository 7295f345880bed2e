"""Runs a mixed load with faults on three peers that store a million waiting tasks and 10,000 schedules.

The load creates, moves, cancels and delivers typed tasks, writes keys, and runs SQL on every peer. Some
queries are endless joins, which a timeout or a KILL stops. Meanwhile, peers and workers are killed, paused
and partitioned, one fault at a time. The run fails in these cases:

- A task or an occurrence of a schedule is lost or starts early.
- A task starts after its confirmed cancellation, except as documented.
- A search and a scan return different tasks.
- At the end, a peer does not store exactly the waiting tasks with their due times.
- Memory, open files, disk space, or the number of engine processes or finished tasks keeps growing. A restart
  hides a leak of memory or files, so one peer and one worker are never killed.
- A process exits unexpectedly, or a kind of operation or fault has never happened.

Each peer has its own network namespace, TLS, users and a peer token. That needs iproute2 and nftables.

The output directory receives the logs, every attempt of a task, and every sample of the resource use.
"""
