"""Removes the plaintext of encrypted values from the errors, log records and progress of an attempt.

Long values are recognized by their pieces, because messages often truncate, wrap or indent what they quote.
"""

from __future__ import annotations

import json
import logging
import re
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Set
from datetime import date, time
from enum import Enum
from functools import cache, wraps
from typing import Any, Final

from z4sql.client.round_trip import read_attributes
from z4sql.client.workers.failures import copy_error

_MIN_CHARACTERS: Final = 4
"""The length of the shortest value that is redacted. Shorter ones would match unrelated text."""
_PIECE_CHARACTERS: Final = 12
_MASK: Final = "***"
_OWN_ATTRIBUTES: Final = {*vars(logging.makeLogRecord({}))} - {"msg", "stack_info"}


class Redactor:
    """The confidential values of one attempt. Any thread may use it."""

    def __init__(self) -> None:
        self._unindexed: list[object] = []
        """The values that are not in `_pieces` yet. Most attempts never need to redact anything."""
        self._pieces: dict[int, set[str]] = {}
        """The strings to replace, by their length."""
        self._lock = threading.RLock()

    def add(self, value: object) -> None:
        """Treat `value` and all values that it contains as confidential."""
        self._unindexed.append(value)

    def redact(self, text: str) -> str:
        """Return `text` with asterisks in place of the confidential values."""
        hidden = bytearray(len(text))
        with self._lock:
            while self._unindexed:
                for leaf in set(_list_leaves(self._unindexed.pop(), {})):
                    if len(leaf) >= _MIN_CHARACTERS:
                        self._index(leaf)
            for size, pieces in list(self._pieces.items()):
                for start in range(len(text) - size + 1):
                    if text[start : start + size] in pieces:
                        hidden[start : start + size] = b"\1" * size
        runs = re.finditer(b"(\1+)|\0+", hidden)
        return "".join(_MASK if run[1] else text[run.start() : run.end()] for run in runs)

    def _index(self, leaf: str) -> None:
        quoted = repr(leaf), ascii(leaf), json.dumps(leaf), json.dumps(leaf, ensure_ascii=False)
        # Python escapes an apostrophe only if the whole string also has a quotation mark.
        escaped = repr(f'{leaf}"')[1:-2], repr(leaf.encode(errors="replace"))[2:-1]
        for form in {leaf, *escaped, *(text[1:-1] for text in quoted)}:
            size = min(len(form), _PIECE_CHARACTERS)
            starts = range(len(form) - size + 1)
            self._pieces.setdefault(size, set()).update(form[start : start + size] for start in starts)

    def redact_record(self, record: logging.LogRecord) -> None:
        """Redact the message, the exception and the extra attributes of a log record, if they need it."""
        if record.args:
            try:
                message = record.getMessage()
            except Exception:  # The logging module would print the arguments in its error report.
                message = f"{record.msg} {record.args}"
            if self.redact(message) != message:
                record.msg, record.args = message, ()
        for name in vars(record).keys() - _OWN_ATTRIBUTES - ({"msg"} if record.args else set()):
            setattr(record, name, self._redact_object(getattr(record, name)))
        if record.exc_info and (error := record.exc_info[1]) is not None:
            text = "".join(traceback.format_exception(error)).rstrip("\n")
            if (redacted := self.redact(text)) != text:
                copy = copy_error(error, self.redact)
                record.exc_info, record.exc_text = (type(copy), copy, error.__traceback__), redacted

    def _redact_object(self, value: Any) -> Any:
        if type(value) is dict:  # The formatters of structured logs expect a dictionary.
            return {key: self._redact_object(member) for key, member in value.items()}
        try:
            text = str(value)
        except Exception:  # The application's code must not make a logging call fail.
            return value
        return value if (redacted := self.redact(text)) == text else redacted


def _list_leaves(value: object, visited: dict[int, object]) -> Iterator[str]:
    """Yield the text of each scalar in `value`, and those of its keys that cannot be names of fields."""
    if id(value) in visited:  # A model may refer to its parent.
        return
    visited[id(value)] = value
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    elif isinstance(value, Enum):
        value = [str(value), value.value]
    value = read_attributes(value) or value
    if isinstance(value, Mapping):
        yield from (key for key in map(str, list(value)) if not key.isidentifier())
        value = list(value.values())
    if isinstance(value, bytes | bytearray):
        yield from (value.decode(errors="replace"), repr(bytes(value))[2:-1])
    elif isinstance(value, date | time):
        yield from (str(value), value.isoformat(), repr(value).partition("(")[2][:-1])
    elif isinstance(value, list | tuple | deque | Set):
        for member in list(value):  # Another thread may change the collection.
            yield from _list_leaves(member, visited)
    elif value is not None and not isinstance(value, bool):
        yield str(value)


@cache
def redact_logs(find_redactor: Callable[[], Redactor | None]) -> None:
    """Pass each further log record of this process to the redactor that `find_redactor` returns, if any.

    A filter would have to be added to every logger or handler, including those that are configured later.
    """
    handle = logging.Logger.handle

    @wraps(handle)
    def redact_and_handle(logger: logging.Logger, record: logging.LogRecord) -> None:
        if (redactor := find_redactor()) is not None:
            redactor.redact_record(record)
        handle(logger, record)

    logging.Logger.handle = redact_and_handle  # type: ignore[method-assign,assignment]  # see above
