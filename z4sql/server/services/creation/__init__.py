"""The write path from a task creation request to the Raft log. `z4sql.server.services.create_tasks` calls it.

On the leader, `Creator` combines requests into log commands. On a follower, `Forwarder` sends the requests to
the leader. The `responses` module encodes the results. This is a hot path, so it uses callbacks instead of
one asyncio task per request.

This package may import `z4sql.server.rpc` and the lower layers that `z4sql.server.rpc` depends on.
"""
