"""Network communication between hosts.

`GrpcTransport` carries Raft messages, join requests and application calls, and passes incoming ones to a
`Receiver`. `frames` encodes the messages, `SnapshotService` and `SnapshotPull` transfer snapshot files, and
`PeerAuthenticator` verifies that both hosts know the shared secret. `LinkFaults` injects faults for tests.

This package may import only `raftcore.core` and `h2rpc`.
"""
