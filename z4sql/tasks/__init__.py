"""The replicated state machine that stores tasks, namespaces, schedules and quotas.

The leader builds a command, Raft replicates it, and every replica applies it with `machine.TaskMachine`. Each
package imports only those that precede it in this list:

- `formats` defines the stored keys and records, and the results of commands.
- `tables` holds the state other than tasks, such as namespaces, quotas and request IDs.
- `ordering` decides which tasks may start, and reads the due-time index.
- `transitions` applies commands. Start reading at `transitions.dispatch`.
- `commands` builds commands on the leader.
- `reading` reads the state for the services and SQL.

Applying a command must give the same result on every replica, so the state machine never reads a clock. It
uses the timestamp that the leader wrote into the command, which the code calls the command's *stamp*. For the
same reason, a change in behavior needs a new cluster version (see `z4sql.versions`).

Every command preserves the following invariants. The state machine does not assert them, because a failed
assertion would stop every replica. Instead, tests check them with ``tests/tasks/audit.py``.

- **Records.** A record is unchanged by decoding and encoding. A task has a lease token and a deadline exactly
  while it is leased, except that a done task keeps its token. Only a leased task has a lease owner. A task
  has a finish time if it is finished, and a due time otherwise.
- **Indexes.** A finished task has one entry in the finish-time index. Any other task has one entry in the
  due-time index, unless it waits in a lane. The entry of a scheduled task with a priority or a lane is in a
  separate level, and such a task also has an entry for its expiry time, if it has one. The entries of other
  unfinished tasks repeat the lease token and the expiry time. Every entry refers to an existing task.
- **Lanes.** Each scheduled task of a lane is in one of its queues. A lane knows the first task of each queue,
  and only such a task can be in the due-time index. It counts its waiting and running tasks, and a revoked
  lease counts as running.
- **Batches.** A batch counts its stored and its unfinished tasks. The tasks that wait for it are indexed only
  if none is unfinished.
- **Scopes.** The home of a group or batch with a scope counts the running tasks and the waiting gates of all
  namespaces. Exactly the gates with waiting tasks are listed, no empty gate is stored, and only the gates
  whose tasks may start are indexed. A group without a scope is closed exactly while its twin comes first.
- **Leases.** Each open lease of a lease batch belongs to a leased task or is revoked, and each such lease has
  a lease batch, unless it dates from cluster version 4. A lease batch whose leases have all ended is set to
  expire.
- **Payloads and moves.** A separate payload exists exactly if a record refers to it, and has the length in
  that record. The key in a task's ID points to its current key exactly if the two differ.
- **Unique keys.** A unique key refers to a task that has this key. If that task was deleted, the key is set
  to expire.
- **Schedules.** A schedule is indexed at its next run time and at no other. A deleted one has no history.
- **Search index.** A task has a slot with its current key and all of its digests, unless it is pending or is
  counted as missing. Exactly the indexed tasks that have failed have a summary, and it is current.
- **Counters and quotas.** A namespace with tasks or counters has settings, and its counters equal its numbers
  of tasks. A quota's usage equals the number and the measured size of its tasks and their retained copies.
"""
