"""The RPC handlers, with one module for each group of methods.

A service validates a request, forwards it to the leader if necessary, proposes a command or reads the local
state, and encodes the response. `Creator` combines task creation requests into log commands and is the hot
path for writes. Services receive the components that they share as one `ServiceContext`.

This package may import `z4sql.server.cluster`, `z4sql.server.rpc`, `z4sql.runtime`, `z4sql.archive`,
`z4sql.server.diagnostics` and the lower layers that they depend on.
"""
