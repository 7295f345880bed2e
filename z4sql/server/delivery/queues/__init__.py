"""Finds due tasks, and leases them to consumers.

The `DueQueue` of each namespace proposes the leases. `Levels` selects its next tasks, `pools` matches it with
consumers that have credit, and `new_tasks` leases due tasks in the log entry that creates them.
"""
