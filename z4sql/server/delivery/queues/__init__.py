"""Finds due tasks, and leases them to consumers.

- `due_queue` has the `DueQueue` of one namespace, which proposes the leases. `levels` selects its next tasks
  by priority, and `next_due` finds the time until which it may sleep.
- `fairness` gives the queues their turns, and divides credit among namespaces and tasks among consumers.
- `subscriptions` creates the queues, and connects them to consumers through `pools`.
- `collection` has `DueQueues`, which holds these parts and reports changes of the state to the queues.
- `new_tasks` leases due tasks in the log entry that creates them.
"""
