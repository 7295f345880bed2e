"""The worker, which runs handler functions for the tasks that a consumer receives.

`worker.Worker` registers the handlers and settles their tasks. `handlers` runs them on an event loop or in
threads, and `processes` runs them in child processes. `attempts` provides the running attempt and middleware.
"""
