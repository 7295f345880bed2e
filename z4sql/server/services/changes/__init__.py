"""The changes that affect many tasks. `z4sql.server.services.change_tasks` validates and starts them.

Such a change is an asynchronous iterator of steps, each of which has a bounded cost. `SelectionChange`,
`BatchCancellation` and `NamespaceDeletion` produce the steps, and write through a `BulkWriter`. `BulkRun`
takes the steps until none is left or the call must return.
"""
