"""The HTTP interface on the service port.

`ServiceApp` routes each request to gRPC, the JSON gateway, a REST endpoint or the console. The console's
static files are in ``console/``.

This package may import `z4sql.server.services` and the lower layers that `z4sql.server.services` depends on.
"""
