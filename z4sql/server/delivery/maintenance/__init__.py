"""The leader's background jobs.

`Scheduler` creates the tasks of schedules. `Retention` expires and deletes old tasks in the namespaces of its
`cleanup_list`, and `due_counter` counts the due tasks.
"""
