"""Converts between kombu's message dictionaries and z4's tasks.

A payload is one JSON object. A JSON body is embedded verbatim as ``body``, so that SQL and the console show
the arguments. Any other body is stored as ``body_base64``.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from kombu.utils.encoding import str_to_bytes
from kombu.utils.json import dumps, loads

from z4sql.proto import z4_pb2 as pb

Envelope = dict[str, Any]
"""A message as kombu's virtual transports represent it: the body, the headers and the properties."""

_BODY_START: Final = b'{"body": '
_BODY_END: Final = b",\n"
"""The separator after the message body in a payload. No other line break follows it."""
_METADATA_BY_HEADER: Final = {
    "task": "task",
    "id": "task_id",
    "root_id": "root_id",
    "group": "group_id",
    "retries": "retries",
}
_MAX_ZONE_OFFSET: Final = timedelta(hours=14)


def encode(envelope: Envelope) -> bytes:
    rest = dict(envelope)
    body: bytes = str_to_bytes(rest.pop("body")) or b""
    if rest["content-type"] == "application/json" and "compression" not in rest["headers"]:
        return b"".join((_BODY_START, body, _BODY_END, dumps(rest)[1:].encode()))
    text: str = dumps(rest | {"body_base64": b64encode(body).decode()})
    return text.encode()


def decode(payload: bytes) -> Envelope:
    """Parse a task's payload into a kombu message dictionary. This is the inverse of `encode`.

    Raises:
        ValueError: The payload is not a message, for example because another program created the task.
    """
    body, is_json, rest = payload.removeprefix(_BODY_START).rpartition(_BODY_END)
    try:
        envelope: Envelope = loads(b"{" + rest if is_json else payload)
        envelope["body"] = body if is_json else b64decode(envelope.pop("body_base64"))
        envelope["properties"]["delivery_info"]["redelivered"] = False
    except Exception as error:  # kombu's decoder calls the constructors of arbitrary registered types.
        raise ValueError(f"the payload is not a kombu message: {error!r}") from None
    return envelope


def to_task(envelope: Envelope, namespace: str, priority: int) -> pb.CreateTaskRequest:
    """Build the request that stores the kombu message `envelope` as a z4 task."""
    headers = envelope["headers"]
    task = pb.CreateTaskRequest(namespace=namespace, payload=encode(envelope), priority=priority)
    now = datetime.now(UTC)
    if "task" not in headers:
        # An expired Celery task must still reach a worker, which records its result as revoked.
        if ttl_ms := envelope["properties"].get("expiration"):
            task.expire_at.FromDatetime(now + timedelta(milliseconds=int(ttl_ms)))
        return task
    task.metadata.update(
        {name: str(headers[key]) for key, name in _METADATA_BY_HEADER.items() if headers.get(key)}
    )
    if headers.get("eta"):
        eta = datetime.fromisoformat(headers["eta"])
        # A naive time is in the worker's zone. Deliver it early enough for any zone, and the worker waits.
        task.deliver_at.FromDatetime(
            max(now, eta if eta.tzinfo else eta.replace(tzinfo=UTC) - _MAX_ZONE_OFFSET)
        )
        # The key lets a revocation cancel the task. A member of a group must reach a worker even if it is
        # revoked, because its chord would otherwise wait forever.
        if not headers.get("group"):
            task.unique_key = task.metadata.get("task_id", "")
        if task.unique_key:
            # A retry has the same unique key as the running attempt, so it must replace that attempt.
            task.on_existing = "replace" if headers.get("retries") else "refuse"
    return task
