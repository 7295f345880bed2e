"""Measures tasks for the limits of pages and deliveries, which must bound CPU time as well as size.

The *weight* of a task is its size in bytes plus a surcharge for each element that is decoded or encoded.
"""

from __future__ import annotations

from typing import Final

from z4sql.proto.fields import Extra
from z4sql.tasks.attempts.failures import MAX_FAILURES
from z4sql.tasks.attempts.steps import list_step_names
from z4sql.tasks.record import FLAG_EXTRAS, HEADER_BYTES, Record, read_header

ELEMENT_BYTES: Final = 128
"""The surcharge for a metadata pair or an event, in bytes."""
MESSAGE_BYTES: Final = 1_024
"""The surcharge for a step or a failure, in bytes."""


def weigh_record(data: bytes, *, with_failures: bool) -> int:
    """Return the weight of an encoded record with its metadata and steps, without decoding them."""
    header = read_header(data)
    # A value can add matches, so this is an upper bound.
    pairs = data.count(b'":', HEADER_BYTES, HEADER_BYTES + header.metadata_length)
    extras = Record(data).extras if header.flags & FLAG_EXTRAS else {}
    messages = len(list_step_names(extras[Extra.STEPS])) if Extra.STEPS in extras else 0
    if with_failures and (header.last_error_length or Extra.FAILURES in extras):
        messages += MAX_FAILURES
    return len(data) + ELEMENT_BYTES * pairs + MESSAGE_BYTES * messages
