"""Loads table definitions from text files.

A file has one paragraph per table. The first line names the table, and each further line defines a column in
MySQL's syntax.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

from z4sql.mysql.values.types import Collation, ColumnDefinition, Kind, SqlType, TableDefinition

_COLUMN_PATTERN: Final = re.compile(r"(\S+) (.+?)(?: COLLATE (\w+))?( NOT NULL)?(?: COMMENT (.+))?")
_TYPE_PATTERN = re.compile(r"(?P<name>\w+)(?:\((?P<arguments>.*)\))?(?P<unsigned> unsigned)?")
_KINDS = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint"), Kind.INT),
    **dict.fromkeys(("float", "double"), Kind.DOUBLE),
    **dict.fromkeys(("char", "varchar", "enum", "set", "text", "mediumtext", "longtext"), Kind.STRING),
    **dict.fromkeys(("binary", "varbinary", "blob", "mediumblob", "longblob"), Kind.BINARY),
    "decimal": Kind.DECIMAL,
    "json": Kind.JSON,
    "date": Kind.DATE,
    "datetime": Kind.DATETIME,
    "timestamp": Kind.TIMESTAMP,
    "time": Kind.TIME,
}
_LENGTHS = {
    "tinyint": 4,
    "smallint": 6,
    "mediumint": 9,
    "int": 11,
    "bigint": 20,
    "text": 65_535,
    "mediumtext": 16_777_215,
    "longtext": 4_294_967_295,
    "blob": 65_535,
    "mediumblob": 16_777_215,
    "longblob": 4_294_967_295,
}
"""Default lengths of types that are declared without one. MySQL manual: Data Type Storage Requirements."""
_MAX_DIGITS = 38
"""Maximum precision of a DECIMAL value in a result, in digits."""


@cache
def _parse_type(column_type: str) -> SqlType:
    """Parse a MySQL column type such as ``varchar(64)``.

    Raises:
        KeyError: If the type is not one of the types that the system tables use.
    """
    parts = _TYPE_PATTERN.fullmatch(column_type)
    if parts is None:
        raise KeyError(column_type)

    name = parts["name"]
    arguments = parts["arguments"] or ""
    kind = _KINDS[name]
    match kind:
        case Kind.INT:
            length = _LENGTHS[name]
            if parts["unsigned"] is not None:
                # An unsigned type needs no sign, but BIGINT UNSIGNED needs one more digit instead.
                return SqlType(Kind.UINT, length if name == "bigint" else length - 1)
            if arguments == "1":
                return SqlType(Kind.BOOL, length)
            return SqlType(kind, length)
        case Kind.STRING | Kind.BINARY:
            return SqlType(kind, _compute_max_length(name, arguments))
        case Kind.DECIMAL:
            digits, scale = map(int, arguments.split(","))
            return SqlType(kind, min(digits, _MAX_DIGITS), scale)
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME:
            return SqlType(kind, scale=int(arguments or 0))
        case _:
            return SqlType(kind)


def _compute_max_length(type_name: str, arguments: str) -> int:
    """Return the length of the longest value of a string type, such as 4 for ``set('a','bc')``."""
    if type_name in ("enum", "set"):
        values = [value.strip("'") for value in arguments.split(",")]
        if type_name == "set":
            return len(",".join(values))
        return max(map(len, values))

    return int(arguments) if arguments else _LENGTHS[type_name]


def _parse_column(line: str) -> ColumnDefinition:
    """Parse ``name type [COLLATE collation] [NOT NULL] [COMMENT text]``."""
    parts = _COLUMN_PATTERN.fullmatch(line)
    assert parts is not None, line
    name, column_type, collation, not_null, comment = parts.groups()

    type_ = _parse_type(column_type)
    if collation is not None:
        type_ = replace(type_, collation=Collation(collation))
    return ColumnDefinition(name, type_, column_type, nullable=not not_null, comment=comment or "")


def read_tables(file: Path, **declared: Mapping[str, str]) -> Iterator[TableDefinition]:
    """Yield the tables defined in ``file``.

    Args:
        file: The path of the file.
        **declared: For a table name, the definitions of further columns by name. Such a column takes the
            place of a line that holds only its name, or else follows the columns in the file.
    """
    for paragraph in file.read_text().strip().split("\n\n"):
        title, *lines = paragraph.split("\n")
        qualified_name, _, comment = title.partition(" COMMENT ")
        database, name = qualified_name.split(".")

        declared_columns = declared.get(name, {})
        lines += [column_name for column_name in declared_columns if column_name not in lines]

        columns = []
        for line in lines:
            definition = f"{line} {declared_columns[line]}" if line in declared_columns else line
            columns.append(_parse_column(definition))
        yield TableDefinition(database, name, tuple(columns), comment=comment)
