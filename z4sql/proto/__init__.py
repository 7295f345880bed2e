"""The public API: the code that `make proto` generates from ``proto/z4.proto``, and the RPC declarations.

The client and the server both use it. Of this project, it imports only `z4sql.patterns`.
"""
