"""Builds the payloads of real Celery messages."""

from typing import Any

from celery import Celery
from kombu.compression import compress
from kombu.serialization import dumps

from z4sql.contrib.celery import envelopes

APP = Celery(set_as_current=False)


def celery_payload(
    *args: object, protocol: int = 2, serializer: str = "json", compression: str = "", **options: Any
) -> bytes:
    """Return the payload that the transport stores for the message that Celery builds."""
    headers, properties, body, _ = APP.amqp.task_protocols[protocol]("the-id", "charge", args, **options)
    content_type, encoding, data = dumps(body, serializer)
    if compression:
        data, headers["compression"] = compress(data, compression)
    envelope = {"body": data, "content-type": content_type, "content-encoding": encoding}
    return envelopes.encode(envelope | {"headers": headers, "properties": properties | {"delivery_info": {}}})
