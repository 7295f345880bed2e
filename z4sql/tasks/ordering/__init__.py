"""The order in which tasks start: the time indexes, and the lanes that hold tasks back.

`due` reads the due-time index. A task with a group, a limit key or an awaited batch first waits in a lane.
Read `lanes` for the stored state, and then `table` for the operations of the state machine. They build on
`limits`, `queues` and `cache`. The special cases are `batches`, the `gates` of scopes, and `twins`.
"""
