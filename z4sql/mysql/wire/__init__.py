"""Serves the MySQL protocol.

`server.WireServer` accepts connections, `connection.Connection` authenticates a client against the
application's `login.Accounts`, and `commands.Commands` runs its commands through the `Front` of `statements`.
`resultset` encodes results as packets.

This package may import `statements`, `dictionary`, `result`, `values` and `errors`.
"""
