"""Measures tasks that wait for months, in z4 and in PostgreSQL.

Each system runs the same phases, one system after the other:

- load: Four callers create tasks in batches of 1,000. Each task has a unique key, metadata and a payload, and
  is due at a random time within a year.
- search: The README's statements run on a server that has had no query, and again after background work has
  ended. They reuse one connection. One caller then creates single tasks on the idle cluster.
- steady: Tasks are created, moved, canceled and finished at random times, while tasks that were loaded
  beforehand fall due, retention deletes the finished ones, and the README's statements run. No operation
  waits for another. If five seconds' worth are in flight, further ones are dropped, and count as infinitely
  slow.
- burst: Many tasks fall due at one instant, while another namespace has light traffic.
- backfill: One caller creates batches of 1,000. In z4, they are typed tasks, as in the guide to reminders.
- capacity: The steady load runs at other rates, to find the highest at which 99% of the writes take at most
  250 ms.
- restart: The leader is killed and started again, while some tasks fall due. It then serves a search.
- join: An empty server joins the idle cluster.

The run fails if a task is delivered early or after it was canceled, if a due task is not delivered, or if a
server does not store exactly the waiting tasks with their due times.

z4 has three peers with default settings, and is called through ``AsyncClient`` and a MySQL driver. PostgreSQL
has default settings, two standbys of which either must sync a commit, and an index for each statement. Its
workers poll with ``SKIP LOCKED``, and commit once to lease a group of tasks and once to finish them. Its
client has a pool of 90 connections.
"""
