"""A peer's view of its cluster, and the background jobs that maintain the cluster.

`PeerState` gives access to the local replica of the task shard, and `KvStores` locates the key-value shards.
`Recency` tracks how far the local replica may be behind.
`Registration` publishes the peer's addresses, `MemberReports` exchanges disk and health reports,
`ClockSynchronizer` compares clocks, and `Upgrade` raises the cluster version.

This package may import `z4sql.server.rpc`, `z4sql.runtime` and the lower layers that they depend on.
"""
