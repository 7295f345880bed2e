"""An HTTP/2, HTTP/1.1 and gRPC server for asyncio, with a small gRPC client.

`Listener` accepts connections and serves an ASGI application on them. `GrpcApp` is an ASGI application that
runs ordinary gRPC servicers, and `UnaryCall` is a faster, callback-based path for unary methods.
`ReadScheduler` divides the event loop's time among connections, so that one client cannot starve the others.

This package is independent of the application that it serves, and imports no other package of this project.
"""
