"""The worker, which runs handler functions for the tasks that a consumer receives.

`worker.Worker` registers the handlers, and `runner` receives and settles their tasks. `executor` runs one
attempt, whose state is in `attempts`. `handlers` schedules it on an event loop or in a thread, and
`processes` schedules it in a child process.
"""
