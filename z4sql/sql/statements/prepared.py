"""Prepared statements: values in the places of ``?``, and statements under names (PREPARE, EXECUTE)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from math import isfinite
from typing import Final, assert_never

from sqlglot import exp
from sqlglot.tokenizer_core import TokenType as T

from z4sql.sql.errors import SqlError, mysql_error
from z4sql.sql.parser.grammar import parse_query
from z4sql.sql.parser.nodes import column_header
from z4sql.sql.parser.tokens import TEXT_BYTES_MAX, Cursor, Statement
from z4sql.sql.values.temporal import MICROSECOND
from z4sql.sql.values.types import ResultColumn, time_text

Parameter = None | int | float | Decimal | str | bytes | datetime | date | timedelta
"""A bound value of a prepared statement."""


@dataclass(slots=True)
class Prepared:
    """A prepared statement: its text, how many parameters, and its columns (empty when it gives none)."""

    sql: str
    parameter_count: int
    columns: tuple[ResultColumn, ...]


TEXTS_MAX: Final = 8 << 20
"""Of the texts of all statements of a session."""


_TEXT_MAX: Final = 4 << 10
_ESCAPED = str.maketrans({"\\": "\\\\", "'": "\\'", "\0": "\\0", "\n": "\\n", "\r": "\\r", "\x1a": "\\Z"})


@dataclass(slots=True)
class PreparedStatement(Prepared):
    """A statement whose text was read, and where in it values go."""

    source: Statement
    offsets: tuple[int, ...]
    counts: tuple[bool, ...]
    """Of each placeholder: whether it stands in a LIMIT."""
    names: dict[int, str]

    @classmethod
    def of(cls, sql: str, source: Statement, columns: tuple[ResultColumn, ...]) -> PreparedStatement:
        """``sql``, which was read as ``source``."""
        offsets = placeholders(source)
        names = prepared_names(source) if offsets else {}
        # The tokens of a long text are many times its size.
        kept = source if len(source.text) <= _TEXT_MAX else replace(source, tokens=[])
        shown = as_prepared(columns, names)
        return cls(sql, len(offsets), shown, kept, offsets, counting(source), names)

    def text(self, values: Sequence[Parameter]) -> str:
        """The statement with ``values``. :raises SqlError: see `bind`"""
        return bind(self.source.text, self.offsets, values, self.counts)


def placeholders(source: Statement) -> tuple[int, ...]:
    """Offsets of the ``?`` of a statement."""
    return tuple(token.start for token in source.tokens if token.token_type is T.PLACEHOLDER)


def counting(source: Statement) -> tuple[bool, ...]:
    """For each ``?``, whether it stands in a LIMIT, where only a whole number may."""
    pieces = [index for index, piece in enumerate(source.tokens) if piece.token_type is T.PLACEHOLDER]
    return tuple(
        source.word(index - 1) in ("LIMIT", "OFFSET")
        or (source.value(index - 1) == "," and source.word(index - 3) == "LIMIT")
        for index in pieces
    )


def bind(
    text: str, offsets: Sequence[int], parameters: Sequence[Parameter], counts: Sequence[bool] | None = None
) -> str:
    """The text with literals instead of placeholders; ``counts`` is what `counting` says of them.

    :raises SqlError: wrong number or kind of values (1210), or a value that has no literal (1367).
    """
    if len(offsets) != len(parameters):
        raise mysql_error(1210, "EXECUTE")
    # Checked first because EXECUTE can pass the same long variable for every placeholder.
    if sum(len(value) for value in parameters if isinstance(value, (str, bytes))) > TEXT_BYTES_MAX:
        raise mysql_error(1153, TEXT_BYTES_MAX)
    parts: list[str] = []
    after = 0
    for index, (offset, value) in enumerate(zip(offsets, parameters, strict=True)):
        written = _count(value) if counts is not None and counts[index] else literal(value)
        parts += [text[after:offset], _apart(written, text, offset)]
        after = offset + 1
    return "".join(parts) + text[after:]


def bound_to_nothing(source: Statement) -> str:
    """NULL for every placeholder; 1 where only a number may stand."""
    counts = counting(source)
    return bind(source.text, placeholders(source), [1 if counted else None for counted in counts], counts)


def _count(value: Parameter) -> str:
    """A number of rows. Clients that know only one kind of number send it as a double or as text."""
    match value:
        case int() if value >= 0:
            return str(int(value))
        case float() | Decimal() if isfinite(value) and value >= 0 and value == int(value):
            return str(int(value))
        case str() if value.isascii() and value.isdigit():
            return value
        case _:
            raise mysql_error(1210, "EXECUTE")


def _apart(written: str, text: str, offset: int) -> str:
    """Blanks where a neighbour would run into the literal: ``-?`` with -1 would begin a comment."""
    before = " " if offset and (text[offset - 1].isalnum() or text[offset - 1] in "_$-@'\"") else ""
    after = text[offset + 1 : offset + 2]
    return before + written + (" " if after.isalnum() or (after and after in "_$'\"") else "")


def literal(value: Parameter) -> str:
    """A value as MySQL would read it back."""
    match value:
        case None:
            return "NULL"
        case bool():
            return "TRUE" if value else "FALSE"
        case int():
            return str(value)
        case float():
            if not isfinite(value):
                raise SqlError(f"Illegal double value '{value}' found", code=1367, state="22007")
            # An exponent makes the literal a DOUBLE; without one it would be a DECIMAL.
            written = repr(value)
            return written if "e" in written else f"{written}e0"
        case Decimal():
            if not value.is_finite():
                raise SqlError(f"Illegal decimal value '{value}' found", code=1367, state="22007")
            return f"{value:f}"
        case str():
            return f"'{value.translate(_ESCAPED)}'"
        case bytes():
            return f"x'{value.hex()}'"
        case datetime():
            return f"'{value.replace(tzinfo=None).isoformat(' ')}'"
        case date():
            return f"'{value.isoformat()}'"
        case timedelta():
            us = value // MICROSECOND
            return f"'{time_text(us, 6 if us % 1_000_000 else 0).decode()}'"
        case _:
            assert_never(value)


def prepared_names(source: Statement) -> dict[int, str]:
    """What columns with placeholders are called: as they were prepared. By place, or from the end."""
    try:
        query = parse_query(source)
    except SqlError:
        # Whoever runs it is told.
        return {}
    while isinstance(query, (exp.Subquery, exp.SetOperation)):
        query = query.this
    if not isinstance(query, exp.Select):
        return {}
    columns = range(len(query.expressions))
    stars = [place for place in columns if query.expressions[place].is_star] or [len(columns)]
    # Nobody knows here how many columns a star has: items behind one are counted from the end.
    places = {place: place for place in range(stars[0])}
    places |= {place: place - len(columns) for place in range(stars[-1] + 1, len(columns))}
    names = {counted: column_header(query, place) for place, counted in places.items()}
    return {place: name for place, name in names.items() if "?" in name}


def as_prepared(columns: Sequence[ResultColumn], names: Mapping[int, str]) -> tuple[ResultColumn, ...]:
    """``columns`` under the names that they have whatever the values are."""
    shown = list(columns)
    for place, name in names.items():
        if -len(shown) <= place < len(shown):
            shown[place] = replace(shown[place], name=name)
    return tuple(shown)


def read_prepare(source: Statement, variables: Mapping[str, Parameter]) -> tuple[str, str]:
    """The name and the text of ``PREPARE name FROM 'text' | @variable``. :raises SyntaxProblem: (1064)"""
    cursor = Cursor(source, 1)
    name = cursor.name()
    if not cursor.accept("FROM"):
        raise cursor.problem()
    text = _value(cursor, variables) if cursor.symbol("@") else cursor.string()
    cursor.end()
    return name, "NULL" if text is None else str(text)


def read_execute(source: Statement, variables: Mapping[str, Parameter]) -> tuple[str, list[Parameter]]:
    """The name and the values of ``EXECUTE name [USING @variable, ...]``. :raises SyntaxProblem: (1064)"""
    cursor = Cursor(source, 1)
    name = cursor.name()
    values: list[Parameter] = []
    if cursor.accept("USING"):
        while True:
            if not cursor.symbol("@"):
                raise cursor.problem()
            values.append(_value(cursor, variables))
            if not cursor.symbol(","):
                break
    cursor.end()
    return name, values


def read_deallocate(source: Statement) -> str:
    """The name behind DEALLOCATE PREPARE or DROP PREPARE. :raises SyntaxProblem: (1064)"""
    cursor = Cursor(source, 1)
    if not cursor.accept("PREPARE"):
        raise source.problem(1)
    name = cursor.name()
    cursor.end()
    return name


def _value(cursor: Cursor, variables: Mapping[str, Parameter]) -> Parameter:
    """Of the variable whose name stands behind an ``@``; NULL when it was never set."""
    return variables.get((cursor.string() if cursor.is_string else cursor.name()).lower())


def require_room(texts_bytes: Sequence[int], text_bytes: int, statements_max: int) -> None:
    """For one more statement of that size beside those that a session has.

    :raises SqlError: too many (1461), or too long (3170)
    """
    if len(texts_bytes) >= statements_max:
        raise mysql_error(1461, statements_max)
    if text_bytes + sum(texts_bytes) > TEXTS_MAX:
        message = f"Prepared statements of a session may have {TEXTS_MAX} bytes of text: close some"
        raise SqlError(message, code=3170)
