"""The order in which tasks start: the due-time index, and the lanes that hold tasks back.

`due` reads the due-time index. A task with a group, a limit key or an awaited batch first waits in a lane.
Read `lanes` for the stored state, and then `table` for the operations of the state machine. They build on
`limits`, `queues` and `cache`. The special cases are `batches`, the `gates` of scopes, and `twins`.

For an example of gates and twins, take four due tasks with the group ``order-7``, in order of deliver_at:

====  ===============  ==========
Task  Namespace        Scope
====  ===============  ==========
A     ``shop.charge``  ``shop.*``
B     ``shop.ship``    ``shop.*``
C     ``shop.charge``  none
D     ``shop.charge``  ``shop.*``
====  ===============  ==========

This group has four lanes. A closed lane starts no task, so only A is in the due-time index::

                       home in shop.*
                       no tasks; lists the two gates
                         |                     |
    gate in shop.ship ---+                     +--- gate in shop.charge <-- twins --> group in shop.charge
    closed; B waits                                 open; A and D wait                closed; C waits

The *home* runs the tasks of its *gates* one at a time and in order, which is A, B, D. The *twins* do the same
for their tasks, in the order A, C, D. Nothing orders B and C. When A has finished, B and C may therefore run
concurrently, and D starts after both have finished.
"""
