"""The transports, each of which sends one attempt of a call to one address.

`base` defines the interface, and `grpc` and `http` implement it. Only `grpc` imports the gRPC library.
"""
