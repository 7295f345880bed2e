"""Runs the replicas of one process on an event loop, with real disks, sockets and clocks.

Applications create a `Host` from a `HostConfig` and implement `StateMachine`. The host's components share a
`HostContext`. `HostLoop` drives all replicas, `LogWriter` makes their logs durable with one fsync for all
shards, and a `ReplicaRunner` applies the committed entries of one shard. The other modules handle joining,
membership changes, snapshots, compaction, repair and cluster time.

This package may import `raftcore.core`, `raftcore.replica`, `raftcore.storage` and `raftcore.transport`.
"""
