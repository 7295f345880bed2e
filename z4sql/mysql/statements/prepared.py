"""Binds values to the ``?`` placeholders of prepared statements, and parses PREPARE and EXECUTE."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from math import isfinite
from typing import Final, assert_never

from sqlglot import exp
from sqlglot.tokenizer_core import TokenType as T

from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.grammar import parse_query
from z4sql.mysql.parser.nodes import column_header
from z4sql.mysql.parser.tokens import MAX_TEXT_BYTES, Cursor, Statement
from z4sql.mysql.values.temporal import MICROSECOND
from z4sql.mysql.values.types import ResultColumn, time_text

Parameter = None | int | float | Decimal | str | bytes | datetime | date | timedelta
"""A value that can be bound to a placeholder of a prepared statement."""


MAX_TOTAL_TEXT_BYTES: Final = 8 << 20
"""The maximum total length of the SQL text of a session's prepared statements."""


_MAX_TEXT: Final = 4 << 10
_ESCAPED = str.maketrans({"\\": "\\\\", "'": "\\'", "\0": "\\0", "\n": "\\n", "\r": "\\r", "\x1a": "\\Z"})


@dataclass(slots=True)
class PreparedStatement:
    """A tokenized prepared statement with the positions of its placeholders.

    Attributes:
        columns: The result columns. There are none if the statement returns no rows, or if its columns depend
            on the parameter values.
        source: The tokenized statement. The tokens of a long statement are dropped.
        offsets: The character offset of each ``?`` in the text.
        names: The names of the result columns that contain a placeholder. See `prepared_names`.
    """

    sql: str
    parameter_count: int
    columns: tuple[ResultColumn, ...]
    source: Statement
    offsets: tuple[int, ...]
    counts: tuple[bool, ...]
    """For each placeholder, whether it is in a LIMIT clause."""
    names: dict[int, str]

    @classmethod
    def of(cls, sql: str, source: Statement, columns: tuple[ResultColumn, ...]) -> PreparedStatement:
        """Create a prepared statement from the text `sql`, its tokenized form and its result columns."""
        offsets = placeholders(source)
        names = prepared_names(source) if offsets else {}

        # Drop the tokens of a long statement, because they take many times as much memory as its text.
        stored_source = source if len(source.text) <= _MAX_TEXT else replace(source, tokens=[])
        return cls(
            sql=sql,
            parameter_count=len(offsets),
            columns=as_prepared(columns, names),
            source=stored_source,
            offsets=offsets,
            counts=find_limit_placeholders(source),
            names=names,
        )

    def text(self, values: Sequence[Parameter]) -> str:
        """Return the statement's SQL text with `values` substituted for the placeholders.

        Raises:
            SqlError: If the values cannot be bound. See `bind`.
        """
        return bind(self.source.text, self.offsets, values, self.counts)


def placeholders(source: Statement) -> tuple[int, ...]:
    """Return the character offset of each ``?`` placeholder in a statement."""
    return tuple(token.start for token in source.tokens if token.token_type is T.PLACEHOLDER)


def find_limit_placeholders(source: Statement) -> tuple[bool, ...]:
    """Return, for each ``?``, whether it is in a LIMIT clause and must therefore be an integer."""
    in_limit: list[bool] = []
    for index, token in enumerate(source.tokens):
        if token.token_type is T.PLACEHOLDER:
            # The forms are "LIMIT ?", "OFFSET ?" and "LIMIT x, ?".
            follows_keyword = source.word(index - 1) in ("LIMIT", "OFFSET")
            follows_offset = source.value(index - 1) == "," and source.word(index - 3) == "LIMIT"
            in_limit.append(follows_keyword or follows_offset)
    return tuple(in_limit)


def bind(text: str, offsets: Sequence[int], parameters: Sequence[Parameter], counts: Sequence[bool]) -> str:
    """Return `text` with each placeholder replaced by the SQL literal of its parameter.

    Args:
        offsets: The character offset of each placeholder.
        counts: For each placeholder, whether it is in a LIMIT clause, as returned by
            `find_limit_placeholders`.

    Raises:
        SqlError: If the number or type of the values is wrong (1210), a value has no SQL literal (1367), or
            the values are too long (1153).
    """
    if len(offsets) != len(parameters):
        raise mysql_error(ErrorCode.WRONG_ARGUMENTS, "EXECUTE")

    # Checked first because EXECUTE can pass the same long variable for every placeholder.
    total_length = sum(len(value) for value in parameters if isinstance(value, (str, bytes)))
    if total_length > MAX_TEXT_BYTES:
        raise mysql_error(ErrorCode.NET_PACKET_TOO_LARGE, MAX_TEXT_BYTES)

    parts: list[str] = []
    copied_until = 0
    for index, (offset, value) in enumerate(zip(offsets, parameters, strict=True)):
        written = _count(value) if counts[index] else literal(value)
        parts.append(text[copied_until:offset])
        parts.append(_pad_literal(written, text, offset))
        copied_until = offset + 1
    parts.append(text[copied_until:])
    return "".join(parts)


def bind_defaults(source: Statement) -> str:
    """Return the statement's text with NULL for each placeholder, or 1 for those in a LIMIT clause."""
    counts = find_limit_placeholders(source)
    defaults = [1 if is_in_limit else None for is_in_limit in counts]
    return bind(source.text, placeholders(source), defaults, counts)


def _count(value: Parameter) -> str:
    """Return a LIMIT or OFFSET value as an integer literal, or raise error 1210 if it is not one.

    Whole floats and digit strings are accepted, because clients with only one number type send them.
    """
    match value:
        case int() if value >= 0:
            return str(int(value))
        case float() | Decimal() if isfinite(value) and value >= 0 and value == int(value):
            return str(int(value))
        case str() if value.isascii() and value.isdigit():
            return value
        case _:
            raise mysql_error(ErrorCode.WRONG_ARGUMENTS, "EXECUTE")


def _pad_literal(written: str, text: str, offset: int) -> str:
    """Pad the literal `written` with spaces if it would merge with the text around its placeholder.

    For example, ``-?`` with the value -1 would otherwise produce ``--``, which can start a comment.
    """
    preceding = text[offset - 1] if offset else ""
    if preceding and (preceding.isalnum() or preceding in "_$-@'\""):
        written = " " + written

    following = text[offset + 1 : offset + 2]
    if following and (following.isalnum() or following in "_$'\""):
        written += " "
    return written


def literal(value: Parameter) -> str:
    """Return `value` as a MySQL literal.

    Raises:
        SqlError: If the value is NaN or infinite (1367).
    """
    match value:
        case None:
            return "NULL"
        case bool():
            return "TRUE" if value else "FALSE"
        case int():
            return str(value)
        case float():
            if not isfinite(value):
                raise SqlError(f"Illegal double value '{value}' found", code=ErrorCode.ILLEGAL_VALUE_FOR_TYPE)
            # An exponent makes the literal a DOUBLE; without one it would be a DECIMAL.
            written = repr(value)
            return written if "e" in written else f"{written}e0"
        case Decimal():
            if not value.is_finite():
                raise SqlError(
                    f"Illegal decimal value '{value}' found", code=ErrorCode.ILLEGAL_VALUE_FOR_TYPE
                )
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
            fraction_digits = 6 if us % 1_000_000 else 0
            return f"'{time_text(us, fraction_digits).decode()}'"
        case _:
            assert_never(value)


def prepared_names(source: Statement) -> dict[int, str]:
    """Return the names of the result columns that contain a ``?`` placeholder, keyed by column index.

    These names are fixed when the statement is prepared, and do not change when values are bound. A column
    that follows a ``*`` has a negative index, which counts from the end.
    """
    try:
        query = parse_query(source)
    except SqlError:
        # The error is reported when the statement is executed.
        return {}

    # The first SELECT of a UNION names the columns.
    while isinstance(query, (exp.Subquery, exp.SetOperation)):
        query = query.this
    if not isinstance(query, exp.Select):
        return {}

    item_count = len(query.expressions)
    stars = [position for position, item in enumerate(query.expressions) if item.is_star]

    names: dict[int, str] = {}
    for position in range(item_count):
        # The number of columns that `*` expands to is unknown here, so later items are indexed from the end.
        # An item between two stars has no known index.
        if not stars or position < stars[0]:
            column_index = position
        elif position > stars[-1]:
            column_index = position - item_count
        else:
            continue

        name = column_header(query, position)
        if "?" in name:
            names[column_index] = name
    return names


def as_prepared(columns: Sequence[ResultColumn], names: Mapping[int, str]) -> tuple[ResultColumn, ...]:
    """Return `columns` with the column names that were determined when the statement was prepared.

    `names` maps column indexes to names, as returned by `prepared_names`. Without this step, a column whose
    expression contains a placeholder would be named after the bound value.
    """
    renamed = list(columns)
    for position, name in names.items():
        if -len(renamed) <= position < len(renamed):
            renamed[position] = replace(renamed[position], name=name)
    return tuple(renamed)


def read_prepare(source: Statement, variables: Mapping[str, Parameter]) -> tuple[str, str]:
    """Parse ``PREPARE name FROM 'text' | @variable``, and return the statement's name and SQL text.

    Raises:
        SqlSyntaxError: If the statement is malformed (1064).
    """
    cursor = Cursor(source, 1)
    name = cursor.name()
    if not cursor.accept("FROM"):
        raise cursor.problem()
    text = _value(cursor, variables) if cursor.symbol("@") else cursor.string()
    cursor.end()

    if text is None:
        return name, "NULL"
    return name, str(text)


def read_execute(source: Statement, variables: Mapping[str, Parameter]) -> tuple[str, list[Parameter]]:
    """Parse ``EXECUTE name [USING @variable, ...]``, and return the name and the variables' values.

    Raises:
        SqlSyntaxError: If the statement is malformed (1064).
    """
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
    """Parse DEALLOCATE PREPARE or DROP PREPARE, and return the name of the prepared statement.

    Raises:
        SqlSyntaxError: If the statement is malformed (1064).
    """
    cursor = Cursor(source, 1)
    if not cursor.accept("PREPARE"):
        raise source.problem(1)
    name = cursor.name()
    cursor.end()
    return name


def _value(cursor: Cursor, variables: Mapping[str, Parameter]) -> Parameter:
    """Parse the variable name after an ``@``, and return its value, or None if it was never set."""
    name = cursor.string() if cursor.is_string else cursor.name()
    return variables.get(name.lower())


def require_capacity(texts_bytes: Sequence[int], text_bytes: int, max_statements: int) -> None:
    """Check that a session is allowed to prepare one more statement.

    Args:
        texts_bytes: The text length of each statement that the session has already prepared.
        text_bytes: The text length of the new statement.
        max_statements: The maximum number of prepared statements.

    Raises:
        SqlError: If there would be too many statements (1461) or their total length would be too large
            (3170).
    """
    if len(texts_bytes) >= max_statements:
        raise mysql_error(ErrorCode.MAX_PREPARED_STMT_COUNT_REACHED, max_statements)
    if text_bytes + sum(texts_bytes) > MAX_TOTAL_TEXT_BYTES:
        message = (
            f"The session's prepared statements exceed {MAX_TOTAL_TEXT_BYTES} bytes; close unused statements"
        )
        raise SqlError(message, code=ErrorCode.CAPACITY_EXCEEDED)
