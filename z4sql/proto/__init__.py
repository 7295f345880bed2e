"""The Python code that `make proto` generates from ``proto/z4.proto``, the public API.

The client and the server both use it. It imports nothing else from this project.
"""
