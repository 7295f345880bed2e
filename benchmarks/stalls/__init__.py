"""Measures how long one tenant's most expensive calls delay another tenant.

While each scenario runs on a local cluster, another process enqueues and runs one task after another. The
output shows that tenant's longest and median wait, the number of elections, and the CPU time of the longest
event loop iteration of any peer. A wait lasts from the start of an enqueue until the task arrives, or from
the start of an ack until its confirmation.

The elapsed times mostly describe the machine, whose cores all peers and clients share. Each wait is therefore
also reported as the CPU time that the leader's event loop used during it.

The exit code is 1 if a scenario causes an election, a wait of more than 300 ms of the leader's CPU time, or
an iteration of more than 200 ms.
"""
