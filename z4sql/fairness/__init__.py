"""The building blocks that keep one tenant from delaying the others, or from exhausting a shared resource.

A *tenant* is the unit among which a limit divides its resource. For work on namespaces, such as delivery and
bulk changes, it is an *application*: the namespaces whose names are equal up to the first dot. For requests,
it is the user, or the connection if there is no user (`z4sql.server.rpc.clients.get_tenant`).

The algorithms are separate because they limit different resources:

- `FairQueue` orders waiting work, so that tenants take turns.
- `BulkTurns` lets one step of a bulk call run at a time.
- `Shares` limits the slots or bytes that one tenant holds.
- `TimeSliced` limits how long a loop blocks the event loop. Delivery counts its steps instead
  (`z4sql.server.delivery.jobs`), because counts are reproducible under a virtual clock.

This package imports nothing else from this project.
"""
