"""Serves the MySQL protocol, and the JSON socket through which the peer forwards HTTP queries.

`server.WireServer` accepts connections, `connection.Connection` authenticates a client, and
`commands.Commands` runs its commands through the `Front` of `statements`. `resultset` encodes results as
packets. `json_queries.JsonQueries` serves the JSON socket.

This package may import `statements`, `executor.result`, `catalog`, `values`, `errors`, `context`,
`z4sql.access` and `h2rpc.sockets`.
"""
