"""Loads table definitions from text files.

A file has one paragraph per table. The first line names the table, and each further line defines a column in
MySQL's syntax.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

from z4sql.mysql.values.types import Collation, ColumnDefinition, Kind, SqlType, TableDefinition

_COLUMN: Final = re.compile(r"(\S+) (.+?)(?: COLLATE (\w+))?( NOT NULL)?(?: COMMENT (.+))?")
_TYPE_PATTERN = re.compile(r"(?P<name>\w+)(?:\((?P<inner>.*)\))?(?P<unsigned> unsigned)?")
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
def _type(column_type: str) -> SqlType:
    """Parse a MySQL column type such as ``varchar(64)``.

    Raises:
        KeyError: If the type is not one of the types that the system tables use.
    """
    found = _TYPE_PATTERN.fullmatch(column_type)
    if found is None:
        raise KeyError(column_type)
    name, inner = found["name"], found["inner"] or ""
    kind = _KINDS[name]
    match kind:
        case Kind.INT:
            if found["unsigned"] is not None:
                return SqlType(Kind.UINT, _LENGTHS[name] if name == "bigint" else _LENGTHS[name] - 1)
            return SqlType(Kind.BOOL if inner == "1" else kind, _LENGTHS[name])
        case Kind.STRING | Kind.BINARY:
            return SqlType(kind, _characters(name, inner))
        case Kind.DECIMAL:
            digits, scale = map(int, inner.split(","))
            return SqlType(kind, min(digits, _MAX_DIGITS), scale)
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME:
            return SqlType(kind, scale=int(inner or 0))
        case _:
            return SqlType(kind)


def _characters(name: str, inner: str) -> int:
    if name in ("enum", "set"):
        items = [item.strip("'") for item in inner.split(",")]
        return len(",".join(items)) if name == "set" else max(map(len, items))
    return int(inner) if inner else _LENGTHS[name]


def _column(line: str) -> ColumnDefinition:
    found = _COLUMN.fullmatch(line)
    assert found is not None, line
    name, written, collation, required, comment = found.groups()
    type_ = _type(written)
    if collation is not None:
        type_ = replace(type_, collation=Collation(collation))
    return ColumnDefinition(name, type_, written, nullable=not required, comment=comment or "")


def read_tables(file: Path, **declared: Mapping[str, str]) -> Iterator[TableDefinition]:
    """Yield the tables defined in ``file``.

    Args:
        file: The path of the file.
        **declared: For a table name, the definitions of further columns by name. Such a column takes the
            place of a line that holds only its name, or else follows the columns in the file.
    """
    for paragraph in file.read_text().strip().split("\n\n"):
        title, *lines = paragraph.split("\n")
        named, _, comment = title.partition(" COMMENT ")
        database, name = named.split(".")
        further = declared.get(name, {})
        lines += [column for column in further if column not in lines]
        columns = (_column(f"{line} {further[line]}" if line in further else line) for line in lines)
        yield TableDefinition(database, name, tuple(columns), comment=comment)
