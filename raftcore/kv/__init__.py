"""A replicated key-value store, which is also the example application of raftcore. See README.md.

`KvMachine` is the state machine. `KvShard` runs it on a host and adds expiry and watches. `node` serves it
over gRPC, `client` is the matching client, and ``python -m raftcore.kv`` is the command line.

This package may import only the public API of `raftcore`.
"""
