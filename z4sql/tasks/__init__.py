"""The replicated state machine that stores tasks, namespaces, schedules and quotas.

The leader builds commands with `CommandBuilder`, `LifecycleCommands` and `ScheduleCommands`. Every replica
applies them with `TaskMachine`, and `TaskReader` and `DueReader` read the result. `keys` and `record` define
the stored format, `model` defines `NewTask` and `Task`, and `lifecycle` defines the state transitions of a
task.

Applying a command must give the same result on every replica, so the state machine never reads a clock. It
uses the timestamp that the leader wrote into the command, which the code calls the command's *stamp*. For the
same reason, a change in behavior needs a new cluster version (see `z4sql.versions`).

This package may import only the public API of `raftcore`, `z4sql.versions` and `z4sql.urls`.
"""
