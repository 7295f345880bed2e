"""The write path from a create request to the Raft log, which `z4sql.services.create_tasks` drives.

`Creator` batches creates into commands on the leader, `Forwarder` sends them to the leader from a follower,
and `responses` encodes the results. This is a hot path, so it uses callbacks instead of one asyncio task for
each create.

It may import `z4sql.rpc` and the packages below it.
"""
