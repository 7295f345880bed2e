"""Converts the JSON Lines that ``z4t produce`` and ``z4t namespace restore`` read to new tasks."""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta
from decimal import Decimal, InvalidOperation
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

from z4sql.cli.base.parser import STATES
from z4sql.client.runtime.command_line import find_similar
from z4sql.proto.fields import TASK_FIELDS, TASK_OPTIONS, FieldType, OnExisting, TaskField
from z4sql.times import parse_duration, parse_timestamp
from z4sql.user_files import NOT_UTF_8

if TYPE_CHECKING:
    from z4sql.cli.tasks.copies import RejectedCopies
    from z4sql.client import NewTask

_EXAMPLES: Final = {
    "delay": ', for example "90s"',
    "unique_for": ', for example "1d"',
    "deliver_at": ', for example "2022-04-16T10:00:00Z"',
    "expire_at": ', for example "2022-04-16T10:00:00Z"',
}
FIELDS: Final = (
    *("namespace", "payload", "payload_base64", "metadata", "deliver_at", "delay", "tts_seconds"),
    *("expire_at", "request_id", *(row.name for row in TASK_OPTIONS), "unique_for", "on_existing"),
)
_MAX_UINT64: Final = (1 << 64) - 1
_FINISHED: Final = ("done", "dead", "canceled", "expired")
_CLOCK_TOLERANCE: Final = timedelta(minutes=1)
"""How far a correction of the cluster's clock may separate an exported next_attempt_at from deliver_at."""
_OUTPUT_ONLY_FIELDS: Final = frozenset(
    {
        *("id", "state", "created_at", "attempts", "last_attempt_at", "next_attempt_at", "lease_owner"),
        *("lease_until", "finished_at", "last_error", "etag", "events", "after_batch_size"),
        *(key for row in TASK_FIELDS if not row.is_option for key in row.json_keys),
    }
)
"""Output-only fields that ``export`` writes. They are accepted so that its JSON Lines can be imported.

`_check_history`, `_read_due_time` and `Callback` handle those that decide whether or when the task runs.
"""


class _InexactNumber:
    """A JSON number that a float would change. It is harmless in a field that is not imported."""

    def __init__(self, text: str) -> None:
        self.text = text


def read_line(
    text: bytes,
    namespace: str | None,
    now: datetime,
    *,
    allow_finished: bool = False,
    discard_steps: bool = False,
    rejected: RejectedCopies | None = None,
) -> NewTask:
    """Parse one line into a task. `namespace`, if given, replaces the namespace of the line.

    Pass the same `rejected` for all lines of an input, so that a task is rejected with those that it follows.

    Raises:
        ValueError: A field is invalid, or a new task would not behave like the exported one.
    """
    fields = parse_fields(text)
    with rejected.track(fields) if rejected else nullcontext():
        check_field_names(fields)
        _check_history(fields, allow_finished=allow_finished, discard_steps=discard_steps)
        return _build_task(fields, namespace, now)


def parse_fields(text: bytes) -> dict[str, Any]:
    """Return the fields of a line, or raise `ValueError` if it is not a JSON object."""
    try:
        fields = json.loads(text.decode("utf-8-sig"), parse_float=_parse_float)
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF_8) from None
    except RecursionError:
        raise ValueError("invalid JSON: nested too deeply") from None
    except ValueError as problem:
        raise ValueError(f"invalid JSON: {problem}; expected one UTF-8 object per line") from None
    if not isinstance(fields, dict):
        raise ValueError("expected a JSON object on each line")
    return fields


def _build_task(fields: dict[str, object], namespace: str | None, now: datetime) -> NewTask:
    from z4sql.cli.tasks.copies import Callback
    from z4sql.client import NewTask

    payload = parse_payload(fields)
    original_namespace = _read(fields, "namespace", str)
    target_namespace = _choose_namespace(original_namespace, namespace, payload)
    deliver_at, delay = _read_due_time(fields, now)
    metadata = parse_metadata(fields.get("metadata"))

    # The request ID of an exported task would make this call a retry, which creates nothing.
    is_exported = "id" in fields and "etag" in fields
    request_id = None if is_exported else _read(fields, "request_id", str)

    expire_at = _read_timestamp(fields, "expire_at", now)
    unique_for = _read(fields, "unique_for", parse_duration)
    on_existing = _read(fields, "on_existing", str) or "skip"
    if is_exported and on_existing == "replace" and target_namespace == original_namespace:
        raise ValueError(
            "on_existing: replacing an exported task would revive it if it has since been canceled, deleted "
            "or run. To edit waiting tasks, remove the field and use z4t task update."
        )

    task_options = {
        row.attribute: _read_option(fields, row) for row in TASK_OPTIONS if fields.get(row.name) is not None
    }

    kind = NewTask
    if after_batch_size := _read_count(fields, "after_batch_size", _MAX_UINT64):
        kind = Callback
        task_options["after_batch_size"] = after_batch_size

    return kind(
        target_namespace,
        deliver_at=deliver_at,
        delay=delay,
        metadata=metadata,
        payload=payload,
        request_id=request_id or "",
        expire_at=expire_at,
        unique_for=unique_for,
        on_existing=cast("OnExisting", on_existing),
        **task_options,
    )


def check_field_names(fields: dict[str, object], editable: Collection[str] = FIELDS) -> None:
    """Raise `ValueError` for the first unknown field, and suggest one of the `editable` ones."""
    for name in fields:
        if name not in FIELDS and name not in _OUTPUT_ONLY_FIELDS:
            similar = find_similar(name, editable)
            hint = f"did you mean {similar!r}?" if similar else f"known: {', '.join(editable)}"
            raise ValueError(f"unknown field {name!r}; {hint}")


def _parse_float(text: str) -> float | _InexactNumber:
    number = float(text)
    # `repr` is the form in which the number would be stored. Decimal rejects enormous exponents.
    with suppress(InvalidOperation):
        if Decimal(repr(number)) == Decimal(text):
            return number
    return _InexactNumber(text)


def _reject_number(number: _InexactNumber) -> NoReturn:
    raise ValueError(
        f"payload: the number {number.text} would change to {float(number.text)!r}. Pass the payload as a "
        "string, which is stored unchanged."
    )


def _check_history(fields: dict[str, object], *, allow_finished: bool, discard_steps: bool) -> None:
    """Raise `ValueError` if an exported task has made progress that a new task would lose."""
    state = _read(fields, "state", str.lower) or "scheduled"
    if state not in STATES:
        raise ValueError(f"state: must be one of {', '.join(STATES)}, got {state!r}")
    if state in _FINISHED and not allow_finished:
        raise ValueError(
            f"state: the task is {state} and would run again. Export with --state scheduled,leased, or pass "
            "--allow-finished."
        )
    if state == "leased" and fields.get("unique_key"):
        raise ValueError(
            "state: the task was running, so a newer task may have replaced it. Remove the line if another "
            "one has its unique key, and otherwise remove state."
        )

    has_steps = fields.get("steps") or fields.get("last_step")
    if has_steps and not discard_steps:
        raise ValueError(
            "steps: the task's finished steps would run again. Let it finish, or pass --discard-steps."
        )

    batch_counts = fields.get("batch_result")
    if state not in _FINISHED and isinstance(batch_counts, dict) and any(batch_counts.values()):
        raise ValueError(
            "batch_result: a new callback would lose the result of its batch. Let it finish, or remove the "
            "field."
        )


def _choose_namespace(original: str | None, requested: str | None, payload: bytes) -> str:
    """Return `requested`, which comes from the command line, or else the line's `original` namespace."""
    name = requested or original
    if not name:
        raise ValueError("namespace: missing; set it in the line or with -ns")

    if original and original != name:
        from z4sql.app.encryption import is_sealed

        if is_sealed(payload):
            raise ValueError(
                f"namespace: the arguments are encrypted for {original!r}, and could not be decrypted in "
                f"{name!r}. Enqueue the task again from the application."
            )
    return name


def _read_due_time(fields: dict[str, object], now: datetime) -> tuple[datetime | None, timedelta | None]:
    """Return the delivery time and the delay of a line. At most one of them is set."""
    deliver_at = _read_timestamp(fields, "deliver_at", now)
    next_attempt_at = _read_timestamp(fields, "next_attempt_at", now)
    delay = _read(fields, "delay", parse_duration)
    tts_seconds = fields.get("tts_seconds")
    if tts_seconds is not None and (type(tts_seconds) is not int or tts_seconds < 0):
        raise ValueError("tts_seconds: must be a non-negative integer")

    # A relative time excludes all other times. A `tts_seconds` of 0 counts as absent.
    if tts_seconds or delay is not None:
        first, *others = filter(fields.get, ("tts_seconds", "delay", "deliver_at", "next_attempt_at"))
        if others:
            raise ValueError(f"{first}: cannot be combined with {others[0]}")
        if tts_seconds:
            delay = parse_duration(str(tts_seconds))
        return None, delay

    if next_attempt_at is None or _read(fields, "state", str.lower) in _FINISHED:
        return deliver_at, None

    # A task may wait beyond `deliver_at`, for example for a retry, and the new task must wait as long. A
    # running task has the time at which its attempt was due. Times in the past all mean that the task is due.
    postponement = max(next_attempt_at, now) - max(deliver_at or now, now)
    if postponement < -_CLOCK_TOLERANCE:
        raise ValueError(
            "next_attempt_at: is before deliver_at, as after run-now. Remove the one that should not apply."
        )
    if postponement <= timedelta(0):
        return deliver_at, None

    if fields.get("group") and fields.get("last_attempt_at"):
        raise ValueError(
            "next_attempt_at: a new task that waits until then would lose its position in its group. Remove "
            "the field to make the task due at deliver_at."
        )
    return next_attempt_at, None


def _read_option(fields: dict[str, object], row: TaskField) -> Any:
    if row.type is not FieldType.INTEGER:
        return _read(fields, row.name, str)
    return row.to_attribute(_read_count(fields, row.name, row.limit))


def _read_count(fields: dict[str, object], name: str, limit: int) -> int:
    value = fields.get(name)
    if value is None:
        return 0
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= limit:
        raise ValueError(f"{name}: must be an integer from 0 to {limit}")
    return value


def _read_timestamp(fields: dict[str, object], name: str, now: datetime) -> datetime | None:
    return _read(fields, name, lambda text: parse_timestamp(text, now))


def _read[T](fields: dict[str, object], name: str, reader: Callable[[str], T]) -> T | None:
    """Convert the string field `name` with `reader`, or return None if it is missing or null."""
    text = fields.get(name)
    if text is None:
        return None
    if not isinstance(text, str):
        raise ValueError(f"{name}: must be a string{_EXAMPLES.get(name, '')}")

    try:
        return reader(text)
    except ValueError as problem:
        raise ValueError(f"{name}: {problem}") from None


def parse_metadata(metadata: object) -> dict[str, str]:
    """Return the metadata of a parsed line, or raise `ValueError` if it is not an object of strings."""
    if metadata is None:
        return {}
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        raise ValueError('metadata: must be an object of strings, for example {"user_id": "42"}')
    return metadata


def parse_payload(fields: dict[str, object]) -> bytes:
    """Return a parsed line's payload as bytes.

    ``payload_base64`` is decoded, a string is encoded as UTF-8, and any other value becomes compact JSON.
    """
    encoded = fields.get("payload_base64")
    payload = fields.get("payload")
    if encoded is not None:
        if payload is not None:
            raise ValueError("payload_base64: cannot be combined with payload")
        try:
            return base64.b64decode(str(encoded), validate=True)
        except binascii.Error as problem:
            raise ValueError(f"payload_base64: {problem}") from None

    if payload is None:
        return b""
    if isinstance(payload, str):
        text = payload
    else:
        # The only parsed value that `json.dumps` cannot encode is an `_InexactNumber`.
        text = json.dumps(payload, separators=(",", ":"), ensure_ascii=False, default=_reject_number)

    try:
        return text.encode()
    except UnicodeEncodeError:
        raise ValueError("payload: is not valid Unicode") from None
