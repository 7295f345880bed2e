"""Generates the rows of the system tables from the catalog and the state of the running server."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Final, assert_never
from zoneinfo import available_timezones

import pyarrow as pa

from z4sql.mysql.dictionary.catalog import VIEW_DEFINER, ServerCatalog
from z4sql.mysql.dictionary.charsets import CHARACTER_SETS, COLLATIONS
from z4sql.mysql.dictionary.system_variables import VARIABLES
from z4sql.mysql.parser.tokens import ALL_KEYWORDS, RESERVED_KEYWORDS
from z4sql.mysql.statements.process_list import ConnectionInfo, ProcessList
from z4sql.mysql.statements.session import SSL_CIPHER, SSL_VERSION, Session
from z4sql.mysql.values.types import (
    Collation,
    ColumnDefinition,
    Kind,
    TableDefinition,
    ViewDefinition,
    arrow_type,
)

Row = Sequence[object]
"""The values of a row's leading columns. The remaining columns are NULL."""

_CREATED = datetime(2025, 1, 1)
_SYSTEM_COLLATION = "utf8mb3_general_ci"
_WITH_UTF8MB3 = frozenset({"information_schema", "mysql", "sys"})
_TABLE_COLLATIONS = {"mysql": "utf8mb3_bin"}


def static_rows(definition: TableDefinition, view: ServerState, catalog: ServerCatalog) -> pa.Table:
    """Return the rows of a system table, with the Arrow types that `z4sql.mysql.values.types` defines.

    Args:
        view: The server state visible to the session, for tables such as the process list.
        catalog: The databases and tables that ``information_schema`` describes.

    Raises:
        KeyError: If the table is in the application's database.
    """
    if definition.database == catalog.database:
        raise KeyError(definition.name)
    generate = _SERVER_STATE_TABLES.get((definition.database, definition.name.lower()))
    if generate is None:
        return _fixed_rows(definition, catalog)
    return _to_arrow(definition, list(generate(view)))


@cache
def _fixed_rows(definition: TableDefinition, catalog: ServerCatalog) -> pa.Table:
    generate = _FIXED.get((definition.database, definition.name.lower()))
    return _to_arrow(definition, [] if generate is None else list(generate(catalog)))


def _to_arrow(definition: TableDefinition, rows: Sequence[Row]) -> pa.Table:
    columns = [
        pa.array([row[index] if index < len(row) else None for row in rows], arrow_type(column.type))
        for index, column in enumerate(definition.columns)
    ]
    return pa.Table.from_arrays(columns, names=[column.name for column in definition.columns])


def get_column_collation(column: ColumnDefinition, table: TableDefinition) -> str | None:
    """Return the collation that DESCRIBE shows for a column, or None if it is not a string column."""
    if column.type.kind is not Kind.STRING:
        return None
    return _SYSTEM_COLLATION if table.database in _WITH_UTF8MB3 else column.type.collation.value


def _all_tables(catalog: ServerCatalog) -> Iterator[TableDefinition]:
    for database in catalog.databases():
        yield from catalog.tables(database)


def _schemata(catalog: ServerCatalog) -> Iterator[Row]:
    for database in catalog.databases():
        system = database == "information_schema"
        character_set = "utf8mb3" if system else "utf8mb4"
        collation = _SYSTEM_COLLATION if system else Collation.AI_CI.value
        yield "def", database, character_set, collation, None, "NO"


_ENGINES_OF_SYSTEM = {"information_schema": None, "performance_schema": "PERFORMANCE_SCHEMA"}
_ROW_FORMATS = {"InnoDB": "Dynamic", "PERFORMANCE_SCHEMA": "Dynamic", None: None}
_NO_VOLUME = (0, 0, 0, 0, 0, 0)


def _tables(catalog: ServerCatalog) -> Iterator[Row]:
    for table in _all_tables(catalog):
        named = ("def", table.database, table.name)
        if table.view and table.database != "information_schema":
            yield *named, "VIEW", *(None,) * 10, _CREATED, *(None,) * 5, "VIEW"
            continue
        engine = _ENGINES_OF_SYSTEM.get(table.database, "InnoDB")
        collation = None if table.view else _TABLE_COLLATIONS.get(table.database, Collation.AI_CI.value)
        yield (
            *(*named, "SYSTEM VIEW" if table.view else "BASE TABLE", engine, 10, _ROW_FORMATS[engine]),
            *(*_NO_VOLUME, None, _CREATED, None, None, collation, None, "", table.comment),
        )


def _partitions(catalog: ServerCatalog) -> Iterator[Row]:
    """Yield the rows of INFORMATION_SCHEMA.PARTITIONS. As in MySQL, an unpartitioned table has one row."""
    for table in _all_tables(catalog):
        if not table.view:
            times = (_CREATED, None, None)
            yield "def", table.database, table.name, *(None,) * 10, *_NO_VOLUME, *times, None, "", "", None


_DIGITS = {"tinyint": 3, "smallint": 5, "mediumint": 7, "int": 10, "bigint": 19, "double": 22, "float": 12}
_COUNTED_IN_CHARACTERS = frozenset({"char", "varchar", "enum", "set"})


def _column_row(table: TableDefinition, column: ColumnDefinition, position: int) -> Row:
    data_type = column.data_type
    characters = octets = digits = scale = fraction = None
    collation = get_column_collation(column, table)
    match column.type.kind:
        case Kind.STRING:
            characters = octets = column.type.length
            if data_type in _COUNTED_IN_CHARACTERS:
                octets *= 3 if collation == _SYSTEM_COLLATION else 4
        case Kind.BINARY:
            characters = octets = column.type.length
        case Kind.BOOL | Kind.INT | Kind.UINT:
            digits, scale = _DIGITS[data_type], 0
            if column.column_type == "bigint unsigned":
                digits += 1
        case Kind.DOUBLE:
            digits = _DIGITS[data_type]
        case Kind.DECIMAL:
            digits, scale = column.type.length, column.type.scale
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME:
            fraction = column.type.scale
        case Kind.NULL | Kind.JSON | Kind.DATE:
            pass
        case _ as unknown:
            assert_never(unknown)
    return (
        *("def", table.database, table.name, column.name, position, None),
        *("YES" if column.nullable else "NO", data_type, characters, octets, digits, scale, fraction),
        *(None if collation is None else collation.partition("_")[0], collation, column.column_type),
        *(column.key, "INVISIBLE" if table.is_invisible(column) else "", "select", column.comment, "", None),
    )


def _statistics(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, columns in table.keys:
            for position, column in enumerate(columns, 1):
                yield (
                    *(
                        "def",
                        table.database,
                        table.name,
                        int(not unique),
                        table.database,
                        name,
                        position,
                        column,
                    ),
                    *("A", 0, None, None, "", "BTREE", "", "", "YES", None),
                )


def _key_column_usage(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, columns in table.keys:
            if unique:
                for position, column in enumerate(columns, 1):
                    yield "def", table.database, name, "def", table.database, table.name, column, position


def _table_constraints(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, _ in table.keys:
            if unique:
                yield "def", table.database, name, table.database, table.name, "PRIMARY KEY", "YES"


def _plugins(_: ServerCatalog) -> Iterator[Row]:
    for name in ("mysql_native_password", "caching_sha2_password"):
        yield name, "1.0", "ACTIVE", "AUTHENTICATION", "2.1", None, None, "z4", "", "GPL", "FORCE"


def _views(catalog: ServerCatalog) -> Iterator[Row]:
    for view in catalog.tables(catalog.database):
        if isinstance(view, ViewDefinition) and view.view:
            named = ("def", view.database, view.name, view.select, "NONE", "NO")
            yield *named, VIEW_DEFINER.replace("`", ""), "INVOKER", "utf8mb4", Collation.AI_CI.value


def _processlist(view: ServerState) -> Iterator[Row]:
    for one in view.processes():
        yield (
            *(one.connection_id, one.user, one.host, one.database),
            *(one.command, int(one.time_s), one.state, one.info, "PRIMARY"),
        )


def _threads(view: ServerState) -> Iterator[Row]:
    for one in view.processes():
        yield (
            *(one.connection_id, "thread/sql/one_connection", "FOREGROUND", one.connection_id),
            *(one.user, one.host, one.database, one.command, int(one.time_s), one.state, one.info),
            *(None, None, "YES", "YES", "TCP/IP", None, None, "PRIMARY", 0, 0, 0, 0, "NO"),
        )


def _sys_processlist(view: ServerState) -> Iterator[Row]:
    for one in view.processes():
        yield (
            *(one.connection_id, one.connection_id, f"{one.user}@{one.host}", one.database),
            *(one.command, one.state, int(one.time_s), one.info, "PRIMARY", *(None,) * 9, "NO"),
        )


def grantee(user: str) -> str:
    """Return `user` in the ``'user'@'%'`` form that the privilege tables use."""
    doubled = user.replace("'", "''")
    return f"'{doubled}'@'%'"


def _user(view: ServerState) -> Iterator[Row]:
    denied = ("N",) * 28
    limits = (0, 0, 0, 0)
    password = ("caching_sha2_password", "", "N", None, None, "N")
    yield "%", view.user, "Y", *denied, *("",) * 4, *limits, *password, "N", "N", None, None, None, None


_FIXED: dict[tuple[str, str], Callable[[ServerCatalog], Iterable[Row]]] = {
    ("information_schema", "character_sets"): lambda _: CHARACTER_SETS,
    ("information_schema", "collations"): lambda _: COLLATIONS,
    ("information_schema", "collation_character_set_applicability"): lambda _: (
        row[:2] for row in COLLATIONS
    ),
    ("information_schema", "columns"): lambda catalog: (
        _column_row(table, column, position)
        for table in _all_tables(catalog)
        for position, column in enumerate((*table.columns, *table.computed), 1)
    ),
    ("information_schema", "engines"): lambda catalog: [
        ("InnoDB", "DEFAULT", catalog.engine_comment, "NO", "NO", "NO")
    ],
    ("information_schema", "keywords"): lambda _: (
        (word, int(word in RESERVED_KEYWORDS)) for word in ALL_KEYWORDS
    ),
    ("information_schema", "key_column_usage"): _key_column_usage,
    ("information_schema", "partitions"): _partitions,
    ("information_schema", "plugins"): _plugins,
    ("information_schema", "schemata"): _schemata,
    ("information_schema", "statistics"): _statistics,
    ("information_schema", "tables"): _tables,
    ("information_schema", "columns_extensions"): lambda catalog: (
        ("def", table.database, table.name, column.name)
        for table in _all_tables(catalog)
        for column in (*table.columns, *table.computed)
    ),
    ("information_schema", "schemata_extensions"): lambda catalog: (
        ("def", database, "") for database in catalog.databases()
    ),
    ("information_schema", "tables_extensions"): lambda catalog: (
        ("def", table.database, table.name) for table in _all_tables(catalog)
    ),
    ("information_schema", "table_constraints"): _table_constraints,
    ("information_schema", "table_constraints_extensions"): lambda catalog: (
        ("def", table.database, name, table.name)
        for table in catalog.tables(catalog.database)
        for name, *_ in table.keys
    ),
    ("information_schema", "views"): _views,
    ("mysql", "help_category"): lambda _: [(0, "Contents", 0, "")],
    ("mysql", "help_topic"): lambda catalog: (
        (number, topic.name, 0, topic.description, topic.example, "")
        for number, topic in enumerate(catalog.find_help_topics("contents"))
    ),
    ("mysql", "time_zone_name"): lambda _: (
        (name, number) for number, name in enumerate(sorted(available_timezones()), 1)
    ),
}
_SERVER_STATE_TABLES: dict[tuple[str, str], Callable[[ServerState], Iterable[Row]]] = {
    ("information_schema", "processlist"): _processlist,
    ("information_schema", "schema_privileges"): lambda view: [
        (grantee(view.user), "def", view.database, "SELECT", "NO")
    ],
    ("information_schema", "user_attributes"): lambda view: [(view.user, "%", None)],
    ("information_schema", "user_privileges"): lambda view: [(grantee(view.user), "def", "USAGE", "NO")],
    ("mysql", "user"): _user,
    ("mysql", "db"): lambda view: [("%", view.database, view.user, "Y", *("N",) * 18)],
    ("performance_schema", "processlist"): _processlist,
    ("performance_schema", "threads"): _threads,
    ("performance_schema", "user_variables_by_thread"): lambda view: (
        (1, *named) for named in view.user_variables()
    ),
    ("performance_schema", "session_variables"): lambda view: view.variables(of_session=True),
    ("performance_schema", "global_variables"): lambda view: view.variables(of_session=False),
    ("performance_schema", "session_status"): lambda view: view.status(of_session=True),
    ("performance_schema", "global_status"): lambda view: view.status(of_session=False),
    ("sys", "processlist"): _sys_processlist,
}
"""Row generators for the tables that depend on the session or server state. All others are constant."""


_NEVER_COUNTED: Final = (
    *("Aborted_clients", "Aborted_connects", "Bytes_received", "Bytes_sent"),
    *("Flush_commands", "Open_files", "Open_tables", "Opened_files", "Opened_tables"),
    *("Slow_launch_threads", "Slow_queries", "Threads_cached"),
)


@dataclass(frozen=True, slots=True)
class ServerState:
    """The server state that is visible to one session.

    Attributes:
        database: The name of the application's database.
        everything: Whether the session may also see the connections of other users.
        uptime_s: The time since the SQL server started, in seconds.
        statements: The number of statements that the server has executed.
    """

    session: Session
    connections: ProcessList
    database: str
    everything: bool
    uptime_s: int
    statements: int
    is_restricted: bool
    """True if the user cannot read every row, and therefore sees no server-wide counters."""

    @property
    def user(self) -> str:
        return self.session.user

    def processes(self) -> Sequence[ConnectionInfo]:
        """Return the connections that the session is permitted to see."""
        return [one for one in self.connections.list() if self.everything or one.user == self.session.user]

    def variables(self, *, of_session: bool) -> Sequence[tuple[str, str]]:
        """Return the (name, value) rows of SHOW SESSION VARIABLES or SHOW GLOBAL VARIABLES."""
        read = self.session.variable if of_session else self.session.server_variable
        return [
            (name, known.format_value(read(name)))
            for name, known in sorted(VARIABLES.items())
            if of_session or known.scope.of_server
        ]

    def status(self, *, of_session: bool) -> Sequence[tuple[str, str]]:
        """Return the (name, value) rows of SHOW SESSION STATUS or SHOW GLOBAL STATUS."""
        known = self.processes() if self.is_restricted else self.connections.list()
        running = sum(one.info is not None for one in known)
        own = self.session.attributes if of_session else {}
        reported: dict[str, object] = {
            **dict.fromkeys(_NEVER_COUNTED, 0),
            **dict.fromkeys(
                ("Com_select", "Queries", "Questions"), 0 if self.is_restricted else self.statements
            ),
            # Clients divide by the uptime.
            **dict.fromkeys(("Uptime", "Uptime_since_flush_status"), max(self.uptime_s, 1)),
            "Compression": "OFF",
            "Connections": max((one.connection_id for one in known), default=0),
            "Ssl_cipher": own.get(SSL_CIPHER, ""),
            "Ssl_version": own.get(SSL_VERSION, ""),
            "Threads_connected": len(known),
            "Threads_running": max(1, running),
        }
        return [(name, str(value)) for name, value in sorted(reported.items())]

    def user_variables(self) -> Sequence[tuple[str, str | None]]:
        return [
            (name, None if value is None else str(value))
            for name, value in sorted(self.session.user_variables.items())
        ]
