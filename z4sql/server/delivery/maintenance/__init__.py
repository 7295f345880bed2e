"""The leader's background jobs.

`Scheduler` creates the tasks of schedules. `Retention` expires and deletes old tasks in the namespaces of its
`cleanup_list`. `MetricsPass` reports the task counts, and `PeriodicChecks` looks for rare problems. `pacing`
limits the CPU time of those three jobs.
"""
