"""The write path from a task creation request to the Raft log. `z4sql.server.services.create_tasks` calls it.

Every RPC becomes a `CreateRequest`, whose result is a CreateTasksResponse or an error. On the leader,
`Creator` combines requests into log commands. On a follower, `CreateForwarder` sends them to the leader. This
is a hot path, so it uses callbacks instead of one asyncio task per request.

This package may import `z4sql.server.rpc` and the lower layers that `z4sql.server.rpc` depends on.
"""
