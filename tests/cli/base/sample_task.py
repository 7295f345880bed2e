"""A task with fixed times, for the tests of z4t's output."""

from datetime import UTC, datetime, timedelta

from z4sql.client import Task

NOW = datetime(2022, 4, 16, 10, 0, tzinfo=UTC)
HOUR = timedelta(hours=1)
TASK = Task(
    id="4003NPD1EW7TK0000000000000",
    namespace="emails",
    deliver_at=NOW + 3 * HOUR,
    created_at=NOW - HOUR,
    metadata={"user": "42"},
    payload=b"hello",
    state="scheduled",
    attempts=0,
    last_error="",
    next_attempt_at=NOW + 3 * HOUR,
)
