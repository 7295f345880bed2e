"""A peer's view of its cluster, and the background jobs that maintain the cluster.

`Registration` publishes the peer's addresses, `MemberReports` exchanges disk and health reports, `ClockWatch`
compares clocks, and `Upgrade` raises the cluster version. `KeyStores` locates the key-value shards.

It may import `z4sql.rpc`, `z4sql.runtime` and the packages below them.
"""
