"""Tells the process that runs a Celery task which z4 task and lease its message came from."""

from typing import Any, Final, NamedTuple

DELIVERY: Final = "z4_delivery"
"""The message property through which the process that runs a task learns the fields of `Delivery`."""


class Delivery(NamedTuple):
    """The z4 task that a message came from."""

    namespace: str
    task_id: str
    lease_token: int
    attempts: int
    priority: int
    unique_key: str
    origin: dict[str, str]
    leased_at_us: int
    """The cluster's time at the start of the lease."""
    expires_s: float
    """The value of `time.monotonic` at which the lease ends unless it is extended."""

    @classmethod
    def find(cls, request: Any) -> Delivery | None:
        """Return the delivery of a Celery request, or None if z4 has not delivered its message."""
        fields = (getattr(request, "properties", None) or {}).get(DELIVERY)
        return cls(*fields) if fields else None
