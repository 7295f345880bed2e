"""Finds the options of a request that a peer of release 0.2.0 would silently ignore.

An upgraded peer rejects these options until the upgrade is complete. A peer of release 0.2.0 skips unknown
fields instead, so the client must not send them to it.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import Message

from z4sql.client.errors import PreconditionFailed
from z4sql.proto import z4_pb2 as pb

UPGRADE_INCOMPLETE: Final = "UPGRADE_INCOMPLETE"
"""The reason of the error for a feature that requires every peer to be upgraded."""
_NEW_OPTIONS: Final[dict[type[Message], tuple[str, ...]]] = {
    pb.CreateTaskRequest: ("batch", "after_batch"),
    pb.GetTaskRequest: ("unique_key",),
    pb.WaitTaskRequest: ("unique_key",),
    pb.ChangeTaskRequest: ("unique_key",),
    pb.UpdateNamespaceRequest: (
        *("attempt_timeout_ms", "max_snoozes", "dead_retention_seconds"),
        *("burst", "burst_per_key", "rate_limit_text", "rate_limit_per_key_text"),
    ),
    pb.SetLimitRequest: ("burst", "rate_limit_text"),
    pb.Schedule: ("expire_after_ms",),
}


def find_new_option(request: Message) -> str:
    """Return the first field of `request` that release 0.2.0 would ignore, or an empty string."""
    if isinstance(request, pb.CreateTasksRequest):
        return next(filter(None, map(find_new_option, request.tasks)), "")
    if isinstance(request, pb.SetScheduleRequest):
        return find_new_option(request.schedule)
    options = _NEW_OPTIONS.get(type(request), ())
    return next((field.name for field, _ in request.ListFields() if field.name in options), "")


def upgrade_incomplete(field: str) -> PreconditionFailed:
    """Return the error for an option that was not sent because the peer would ignore it."""
    return PreconditionFailed(
        f"{field}: cannot be used until all members have been upgraded from release 0.2.0. "
        "Run `z4t status` to see their versions",
        reason=UPGRADE_INCOMPLETE,
        field=field,
    )
