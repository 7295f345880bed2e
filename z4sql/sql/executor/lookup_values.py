"""Evaluates columns and conditions for a direct lookup, with the same results as the engine.

`computed_columns` has the engine's expressions for the same columns.
"""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import pyarrow as pa
from sqlglot import exp

from z4sql.arguments import format_argument_values, format_arguments, format_keywords
from z4sql.mysql.binder.bind import TableReference, list_item
from z4sql.mysql.binder.origins import table_column
from z4sql.mysql.parser.nodes import strip_parentheses
from z4sql.sql.catalog.views import VALUE
from z4sql.sql.executor.payload_columns import payload_json
from z4sql.sql.planner.optimizer import METADATA, parse_equality, parse_metadata_key
from z4sql.sql.planner.requests import INDEXED_COLUMNS
from z4sql.sql.planner.value_matches import ValueMatch, normalize_value, parse_match
from z4sql.sql.scan.limits import QueryLimits
from z4sql.sql.scan.sources.lookup_scan import LookupAbandoned
from z4sql.tasks.formats.record import STATE_NAMES

_EXACT_COLUMNS: Final = frozenset({"task_name", *INDEXED_COLUMNS})
"""The columns whose collation compares strings byte by byte."""


@dataclass(slots=True, frozen=True)
class ColumnFilter:
    """The condition that a column equals one of ``texts``."""

    column: str
    texts: frozenset[str]

    def accepts(self, cell: Any) -> bool:
        return cell in self.texts


@dataclass(slots=True, frozen=True)
class _MetadataFilter(ColumnFilter):
    """The condition that the metadata value of ``key``, without trailing ``padding``, is one of ``texts``."""

    key: str
    padding: str

    def accepts(self, cell: str) -> bool:
        value = json.loads(cell).get(self.key)
        return value is not None and value.rstrip(self.padding) in self.texts


@dataclass(slots=True, frozen=True)
class _ValueFilter(ColumnFilter):
    """The condition that any of a task's values is one of the normalized ``texts``."""

    def accepts(self, cell: Sequence[str]) -> bool:
        return not self.texts.isdisjoint(map(normalize_value, cell))


def parse_filter(condition: exp.Expression, table: TableReference) -> ColumnFilter | None:
    """Return the filter that is equivalent to ``condition``, or None if only the engine can evaluate it."""
    condition = strip_parentheses(condition)
    if match := parse_match(condition):
        return _build_value_filter(match)

    equality = parse_equality(condition)
    if equality is None:
        return None

    # A state qualifies only if it is spelled as it is stored, because its collation ignores case.
    column = get_column_name(equality.operand, table)
    texts = frozenset(equality.texts)
    if column in _EXACT_COLUMNS or (column == "state" and texts.issubset(STATE_NAMES)):
        return ColumnFilter(column, texts)

    key, is_unquoted = parse_metadata_key(equality.operand, table)
    if key is None:
        return None
    if not is_unquoted and not isinstance(condition, exp.EQ):
        return None

    padding = " " if is_unquoted else ""  # The collation of JSON_UNQUOTE is PAD SPACE.
    trimmed = frozenset(text.rstrip(padding) for text in texts)
    return _MetadataFilter(METADATA, trimmed, key, padding)


def _build_value_filter(match: ValueMatch) -> ColumnFilter | None:
    if match.is_pattern:
        return None
    if not all(constant.is_string and has_known_case(constant.name) for constant in match.constants):
        return None

    texts = frozenset(normalize_value(lower_text(constant.name)) for constant in match.constants)
    return _ValueFilter(VALUE, texts)


def get_column_name(node: exp.Expression, table: TableReference) -> str:
    """Return the name of the column that ``node`` is, also through an alias, or "" for other expressions."""
    item = list_item(node)
    column = table_column(node if item is None else item.node, table)
    return "" if column is None else column.name


def has_known_case(text: str) -> bool:
    """Return whether ``text`` has the same lowercase in the Unicode versions of Python and the engine."""
    for character in set(text):
        # The category "Cn" means unassigned. Only characters that are newer than Unicode 3.2 are in doubt.
        if unicodedata.ucd_3_2_0.category(character) != "Cn":
            continue
        if character != character.lower() or unicodedata.category(character) == "Cn":
            return False
    return True


def lower_text(text: str) -> str:
    """Convert each character to one lowercase character, as the engine does, or raise `LookupAbandoned`."""
    if text.isascii():
        return text.lower()
    if not has_known_case(text):
        raise LookupAbandoned

    # `str.lower` on the whole text would give two characters for U+0130, and a special form of a final sigma.
    return text.translate({ord(character): character.lower()[0] for character in set(text)})


def _find_task_name(metadata: str, namespace: str) -> str:
    return json.loads(metadata).get("task") or namespace


def _compute_duration_ms(state: str, started_us: int | None, finished_us: int | None) -> float | None:
    if state not in ("done", "dead") or started_us is None or finished_us is None:
        return None
    return max(finished_us - started_us, 0) / 1e3


def _format_keywords(payload: bytes, metadata: str) -> str:
    return lower_text(format_keywords(payload, metadata))


def _format_input(payload: bytes, metadata: str) -> str:
    return format_arguments(payload) or metadata


def _format_result(result: bytes | None) -> str | None:
    return None if result is None else payload_json(result)


def _list_values(payload: bytes, metadata: str, *keys: str | None) -> list[str]:
    keywords = json.loads(_format_keywords(payload, metadata))
    lowercase_keys = [lower_text(key) for key in keys if key]
    return [*keywords, *lowercase_keys]


COMPUTED_COLUMNS: Final[dict[str, tuple[Callable[..., object], tuple[str, ...]]]] = {
    "task_name": (_find_task_name, ("metadata", "namespace")),
    "duration_ms": (_compute_duration_ms, ("state", "last_attempt_at", "finished_at")),
    "arguments": (format_arguments, ("payload",)),
    "argument_values": (format_argument_values, ("payload",)),
    "keywords": (_format_keywords, ("payload", "metadata")),
    "input": (_format_input, ("payload", "metadata")),
    "payload_json": (payload_json, ("payload",)),
    "result_json": (_format_result, ("result",)),
    VALUE: (_list_values, ("payload", "metadata", "id", "unique_key", "request_id")),
}
"""The function and the stored inputs of each computed column. ``value`` lists all values of a task."""


def read_column(tasks: pa.RecordBatch, name: str, limits: QueryLimits) -> Iterator[Any]:
    """Yield a stored or computed column of ``tasks``. Timestamps are integers, in microseconds."""
    if name not in COMPUTED_COLUMNS:
        stored = tasks.column(name)
        if pa.types.is_timestamp(stored.type):
            stored = stored.view(pa.int64())
        yield from stored.to_pylist()
        return

    compute, input_names = COMPUTED_COLUMNS[name]
    inputs = [read_column(tasks, input_name, limits) for input_name in input_names]
    for cells in zip(*inputs, strict=True):
        limits.check(0)
        yield compute(*cells)
