"""The leader's state for the clients that receive tasks.

A `Consumer` holds the leased tasks until its stream sends them. Its `Renewer` extends leases while it is
silent, and its `Isolation` separates the tasks that crash worker `processes`. `Sessions` preserves leases
across reconnections, and `Takeover` loads a new leader's leases and sessions from the replicated state.
"""
