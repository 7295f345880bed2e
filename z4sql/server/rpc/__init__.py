"""The infrastructure that all RPCs share.

`Methods` is the table of handlers. `Guard` authenticates callers and checks their permissions, `Forwarding`
sends a call from a follower to the leader, and `CallError` is the error that a handler raises. The package
also holds the request size limits, the message codecs, health checks and the audit log.

This package may import `z4sql.access`, `z4sql.tasks`, `z4sql.server.delivery` and the lower layers that they
depend on.
"""
