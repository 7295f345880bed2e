"""Loads the optional C implementations (``loops.c``) of the functions that run for every task.

The Python implementations define the correct behavior. Each C function either returns the same bytes or
returns None, in which case the caller falls back to Python. A C function returns None for invalid input, and
for any request field, record flag or `Extra` that it does not know. You can therefore add fields without
changing the C code. If you change how the Python code handles an existing field, you must change the C code
too, and ``tests/tasks/test_accelerator.py`` fails until you do.

The compiled library is ignored if it was built from a different version of ``loops.c``, or if its record
layout or limits differ from the Python definitions.

Attributes:
    loops: The C functions, or None if they are not in use. Access it as ``accelerator.loops``, so that tests
        can switch between the implementations.
    status: A description of the implementation in use. For Python, it says why the C code is not used.
"""

from __future__ import annotations

import os
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Final, Protocol, cast

from z4sql.proto.fields import MAX_PRIORITY, Extra
from z4sql.tasks.accelerator.build import LIBRARY, digest_source
from z4sql.tasks.formats import events, keys, model, record

SWITCH: Final = "Z4_ACCELERATOR"
"""The environment variable that disables the accelerator if it is ``off`` or another spelling of false."""
_OFF: Final = frozenset({"0", "f", "false", "no", "off"})

EncodedTask = tuple[bytes, bytes, int, bool, bytes, bytes, bytes, bytes]
"""A new task as these values:

1. The task key without its sequence number.
2. The record.
3. The delivery time in microseconds.
4. True if the request specified that time, and False if it follows from a delay.
5. The key or the delay, as it appears in the fingerprint of a batch.
6. The `z4sql.tasks.formats.record.Order`.
7. The task's request ID.
8. The input of the task's fingerprint, if it has a request ID.
"""


class Loops(Protocol):
    """The functions of ``loops.c``."""

    def encode_new_tasks(self, batch: bytes, stamp_us: int, offset_us: int, /) -> list[EncodedTask] | None:
        """Encode the tasks of a well-formed, serialized CreateTasksRequest for storage.

        Return None if any task is invalid or unsupported, in which case the caller must use the Python code.
        """

    def add_creator(self, data: bytes, entry: bytes, /) -> bytes | None:
        """See `z4sql.tasks.formats.record.add_creator`."""

    def apply_lease(  # noqa: PLR0917 - keyword arguments would double the cost of the call
        self,
        data: bytes,
        due_us: int,
        token: int,
        owner: bytes,
        until_us: int,
        stamp_us: int,
        clock_us: int,
        /,
    ) -> bytes | None:
        """See `z4sql.tasks.formats.record.apply_lease`."""

    def apply_ack(self, data: bytes, token: int, stamp_us: int, /) -> tuple[bytes, int] | None:
        """See `z4sql.tasks.formats.record.apply_ack`."""

    def encode_task(
        self, task_id: str, task_key: bytes, data: bytes, payload: bytes, etag: bytes, /
    ) -> bytes | None:
        """See `z4sql.rpc.messages.encode_task`. The times in the record must be wall-clock times."""

    def format_id(self, deliver_at_us: int, sequence: int, /) -> str:
        """See `z4sql.tasks.formats.keys.format_id`."""

    def varint(self, number: int, /) -> bytes:
        """Encode an unsigned 64-bit number as a protobuf varint."""

    def describe_format(self) -> tuple[str, list[tuple[str, int, int]], dict[str, int]]:
        """Describe what this library was compiled for, so that the loader can check its compatibility.

        Returns:
            The hash of the C source file, the name, offset and size of each record header field, and the
            constants that the C code uses.
        """


def load(path: Path) -> tuple[Loops | None, str]:
    """Load the C library at ``path``, provided that it is compatible with the Python code.

    Return the library, or None if it cannot be used, together with a status message.
    """
    if not path.exists():
        return None, "Python (the C accelerator is not built)"
    spec = spec_from_file_location("_loops", path)
    assert spec is not None
    try:
        library = cast(Loops, module_from_spec(spec))
        digest, fields, constants = library.describe_format()
        is_current = digest == digest_source()
    except (ImportError, OSError, AttributeError, ValueError) as error:
        return None, f"Python (cannot load the C accelerator: {error})"
    if not is_current:
        return None, "Python (the C accelerator is out of date; rebuild it with `make accelerator`)"
    if fields != _describe_header() or not constants.items() <= _list_constants().items():
        return None, "Python (the C accelerator has a different record format; update loops.c)"
    return library, "C accelerator"


def _describe_header() -> list[tuple[str, int, int]]:
    fields = {name: getattr(record.Header, name) for name, *_ in record.Header._fields_}
    return [(name, field.offset, field.size) for name, field in fields.items()]


def _list_constants() -> dict[str, object]:
    """Return the Python values of the constants, under the names that ``loops.c`` uses."""
    enumerations = {"STATE": record.State, "EXTRA": Extra, "EVENT": events.EventKind}
    members = {f"{prefix}_{member.name}": member for prefix, kind in enumerations.items() for member in kind}
    others = {"EVENT_BYTES": events.EVENT.size, "MAX_PRIORITY": MAX_PRIORITY}
    return vars(keys) | vars(events) | vars(model) | vars(record) | members | others


_is_disabled = os.environ.get(SWITCH, "").lower() in _OFF
loops, status = (
    (None, f"Python (the C accelerator is disabled by {SWITCH})") if _is_disabled else load(LIBRARY)
)
