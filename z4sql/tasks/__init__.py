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
"""
