"""Measures tasks for the limits of pages, deliveries and steps, which must bound CPU time as well as size.

The *weight* of a task is its size in bytes plus a surcharge for each element that is decoded or encoded.
The steps of leasing and of bulk work are limited in *items*. A heavy task counts as several items.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftcore import Store
from z4sql.proto.fields import Extra
from z4sql.tasks.formats.failures import MAX_FAILURES
from z4sql.tasks.formats.keys import TASK
from z4sql.tasks.formats.record import FLAG_EXTRAS, HEADER_BYTES, Record, read_header
from z4sql.tasks.formats.steps import measure_steps

ELEMENT_BYTES: Final = 128
"""The surcharge for a metadata pair or an event, in bytes."""
MESSAGE_BYTES: Final = 1_024
"""The surcharge for a step or a failure, in bytes."""
ITEM_BYTES: Final = 4_096
"""The weight for which a task counts as one more item, in bytes."""
_SMALL_RECORD_BYTES: Final = 1_024
"""The size below which a record is one item, which saves weighing most tasks."""
SMALL_METADATA_BYTES: Final = 256
"""The size below which a delivery's metadata needs no surcharge.

Such metadata has at most 28 pairs, so the number of deliveries in a message is a sufficient limit.
"""
_RECORDS_PER_READ: Final = 32


def weigh_record(data: bytes, *, with_failures: bool) -> int:
    """Return the weight of an encoded record with its metadata and steps, without decoding them."""
    header = read_header(data)

    # A value can add matches, so this is an upper bound.
    pairs = data.count(b'":', HEADER_BYTES, HEADER_BYTES + header.metadata_length)

    extras = Record(data).extras if header.flags & FLAG_EXTRAS else {}
    messages = 0
    if Extra.STEPS in extras:
        messages += len(measure_steps(extras[Extra.STEPS]))
    if with_failures and (header.last_error_length or Extra.FAILURES in extras):
        messages += MAX_FAILURES

    return len(data) + ELEMENT_BYTES * pairs + MESSAGE_BYTES * messages


def read_records(store: Store, task_keys: Sequence[bytes]) -> Iterator[bytes | None]:
    """Yield the record of each task, or None. Few are read ahead, because heavy ones soon fill a step."""
    for start in range(0, len(task_keys), _RECORDS_PER_READ):
        chunk = task_keys[start : start + _RECORDS_PER_READ]
        yield from store.get_many([TASK + task_key for task_key in chunk])


def fill_step(records: Iterable[bytes | None], max_items: int) -> list[int]:
    """Take records until they reach ``max_items``, and return the number of items that each counts as."""
    counts = []
    remaining = max_items
    for data in records:
        items = 1
        if data is not None and len(data) >= _SMALL_RECORD_BYTES:
            items += weigh_record(data, with_failures=False) // ITEM_BYTES
        counts.append(items)

        remaining -= items
        if remaining <= 0:
            break
    return counts
