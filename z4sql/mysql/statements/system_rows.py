"""Generates the rows of the system tables from the catalog and the state of the running server."""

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

Row = dict[str, object] | Sequence[object]
"""A row's values by column name, or the values of its leading columns. The remaining columns are NULL."""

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
    if generate is None:
        return _to_arrow(definition, [])
    return _to_arrow(definition, list(generate(catalog)))


def _to_arrow(definition: TableDefinition, rows: Sequence[Row]) -> pa.Table:
    names = [column.name for column in definition.columns]
    named_rows = [row if isinstance(row, dict) else dict(zip(names, row, strict=False)) for row in rows]

    arrays = []
    for column in definition.columns:
        values = [row.get(column.name) for row in named_rows]
        arrays.append(pa.array(values, arrow_type(column.type)))
    return pa.Table.from_arrays(arrays, names=names)


def get_column_collation(column: ColumnDefinition, table: TableDefinition) -> str | None:
    """Return the collation that DESCRIBE shows for a column, or None if it is not a string column."""
    if column.type.kind is not Kind.STRING:
        return None
    return _SYSTEM_COLLATION if table.database in _WITH_UTF8MB3 else column.type.collation.value


def _all_tables(catalog: ServerCatalog) -> Iterator[TableDefinition]:
    for database in catalog.databases():
        yield from catalog.tables(database)


def _table_identity(table: TableDefinition) -> dict[str, object]:
    """Return the columns that identify `table` in most tables of ``information_schema``."""
    return {"TABLE_CATALOG": "def", "TABLE_SCHEMA": table.database, "TABLE_NAME": table.name}


def _schemata(catalog: ServerCatalog) -> Iterator[Row]:
    for database in catalog.databases():
        is_system = database == "information_schema"
        yield {
            "CATALOG_NAME": "def",
            "SCHEMA_NAME": database,
            "DEFAULT_CHARACTER_SET_NAME": "utf8mb3" if is_system else "utf8mb4",
            "DEFAULT_COLLATION_NAME": _SYSTEM_COLLATION if is_system else Collation.AI_CI.value,
            "DEFAULT_ENCRYPTION": "NO",
        }


_ENGINES_OF_SYSTEM = {"information_schema": None, "performance_schema": "PERFORMANCE_SCHEMA"}
_ROW_FORMATS = {"InnoDB": "Dynamic", "PERFORMANCE_SCHEMA": "Dynamic", None: None}
_ZERO_SIZES = dict.fromkeys(
    ("TABLE_ROWS", "AVG_ROW_LENGTH", "DATA_LENGTH", "MAX_DATA_LENGTH", "INDEX_LENGTH", "DATA_FREE"), 0
)


def _tables(catalog: ServerCatalog) -> Iterator[Row]:
    for table in _all_tables(catalog):
        if table.view and table.database != "information_schema":
            yield {
                **_table_identity(table),
                "TABLE_TYPE": "VIEW",
                "CREATE_TIME": _CREATED,
                "TABLE_COMMENT": "VIEW",
            }
            continue

        engine = _ENGINES_OF_SYSTEM.get(table.database, "InnoDB")
        collation = None if table.view else _TABLE_COLLATIONS.get(table.database, Collation.AI_CI.value)
        yield {
            **_table_identity(table),
            "TABLE_TYPE": "SYSTEM VIEW" if table.view else "BASE TABLE",
            "ENGINE": engine,
            "VERSION": 10,
            "ROW_FORMAT": _ROW_FORMATS[engine],
            **_ZERO_SIZES,
            "CREATE_TIME": _CREATED,
            "TABLE_COLLATION": collation,
            "CREATE_OPTIONS": "",
            "TABLE_COMMENT": table.comment,
        }


def _partitions(catalog: ServerCatalog) -> Iterator[Row]:
    """Yield the rows of INFORMATION_SCHEMA.PARTITIONS. As in MySQL, an unpartitioned table has one row."""
    for table in _all_tables(catalog):
        if not table.view:
            yield {
                **_table_identity(table),
                **_ZERO_SIZES,
                "CREATE_TIME": _CREATED,
                "PARTITION_COMMENT": "",
                "NODEGROUP": "",
            }


_DIGITS = {"tinyint": 3, "smallint": 5, "mediumint": 7, "int": 10, "bigint": 19, "double": 22, "float": 12}
_COUNTED_IN_CHARACTERS = frozenset({"char", "varchar", "enum", "set"})


def _columns(catalog: ServerCatalog) -> Iterator[Row]:
    for table in _all_tables(catalog):
        for position, column in enumerate((*table.columns, *table.computed), 1):
            collation = get_column_collation(column, table)
            character_set = None if collation is None else collation.partition("_")[0]
            yield {
                **_table_identity(table),
                "COLUMN_NAME": column.name,
                "ORDINAL_POSITION": position,
                "IS_NULLABLE": "YES" if column.nullable else "NO",
                "DATA_TYPE": column.data_type,
                **_type_sizes(column, collation),
                "CHARACTER_SET_NAME": character_set,
                "COLLATION_NAME": collation,
                "COLUMN_TYPE": column.column_type,
                "COLUMN_KEY": column.key,
                "EXTRA": "INVISIBLE" if table.is_invisible(column) else "",
                "PRIVILEGES": "select",
                "COLUMN_COMMENT": column.comment,
                "GENERATION_EXPRESSION": "",
            }


def _type_sizes(column: ColumnDefinition, collation: str | None) -> dict[str, int]:
    """Return the lengths and precisions in INFORMATION_SCHEMA.COLUMNS that apply to the column's type."""
    length = column.type.length
    match column.type.kind:
        case Kind.STRING if column.data_type in _COUNTED_IN_CHARACTERS:
            character_bytes = 3 if collation == _SYSTEM_COLLATION else 4
            return {"CHARACTER_MAXIMUM_LENGTH": length, "CHARACTER_OCTET_LENGTH": length * character_bytes}
        case Kind.STRING | Kind.BINARY:
            return {"CHARACTER_MAXIMUM_LENGTH": length, "CHARACTER_OCTET_LENGTH": length}
        case Kind.BOOL | Kind.INT | Kind.UINT:
            digits = _DIGITS[column.data_type]
            if column.column_type == "bigint unsigned":
                digits += 1
            return {"NUMERIC_PRECISION": digits, "NUMERIC_SCALE": 0}
        case Kind.DOUBLE:
            return {"NUMERIC_PRECISION": _DIGITS[column.data_type]}
        case Kind.DECIMAL:
            return {"NUMERIC_PRECISION": length, "NUMERIC_SCALE": column.type.scale}
        case Kind.DATETIME | Kind.TIMESTAMP | Kind.TIME:
            return {"DATETIME_PRECISION": column.type.scale}
        case Kind.NULL | Kind.JSON | Kind.DATE:
            return {}
        case _ as unknown:
            assert_never(unknown)


def _statistics(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, columns in table.keys:
            for position, column in enumerate(columns, 1):
                yield {
                    **_table_identity(table),
                    "NON_UNIQUE": int(not unique),
                    "INDEX_SCHEMA": table.database,
                    "INDEX_NAME": name,
                    "SEQ_IN_INDEX": position,
                    "COLUMN_NAME": column,
                    "COLLATION": "A",
                    "CARDINALITY": 0,
                    "NULLABLE": "",
                    "INDEX_TYPE": "BTREE",
                    "COMMENT": "",
                    "INDEX_COMMENT": "",
                    "IS_VISIBLE": "YES",
                }


def _key_column_usage(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, columns in table.keys:
            if not unique:
                continue
            for position, column in enumerate(columns, 1):
                yield {
                    "CONSTRAINT_CATALOG": "def",
                    "CONSTRAINT_SCHEMA": table.database,
                    "CONSTRAINT_NAME": name,
                    **_table_identity(table),
                    "COLUMN_NAME": column,
                    "ORDINAL_POSITION": position,
                }


def _table_constraints(catalog: ServerCatalog) -> Iterator[Row]:
    for table in catalog.tables(catalog.database):
        for name, unique, _ in table.keys:
            if unique:
                yield {
                    "CONSTRAINT_CATALOG": "def",
                    "CONSTRAINT_SCHEMA": table.database,
                    "CONSTRAINT_NAME": name,
                    "TABLE_SCHEMA": table.database,
                    "TABLE_NAME": table.name,
                    "CONSTRAINT_TYPE": "PRIMARY KEY",
                    "ENFORCED": "YES",
                }


def _plugins(_: ServerCatalog) -> Iterator[Row]:
    for name in ("mysql_native_password", "caching_sha2_password"):
        yield {
            "PLUGIN_NAME": name,
            "PLUGIN_VERSION": "1.0",
            "PLUGIN_STATUS": "ACTIVE",
            "PLUGIN_TYPE": "AUTHENTICATION",
            "PLUGIN_TYPE_VERSION": "2.1",
            "PLUGIN_AUTHOR": "z4",
            "PLUGIN_DESCRIPTION": "",
            "PLUGIN_LICENSE": "GPL",
            "LOAD_OPTION": "FORCE",
        }


def _views(catalog: ServerCatalog) -> Iterator[Row]:
    for view in catalog.tables(catalog.database):
        if isinstance(view, ViewDefinition) and view.view:
            yield {
                **_table_identity(view),
                "VIEW_DEFINITION": view.select,
                "CHECK_OPTION": "NONE",
                "IS_UPDATABLE": "NO",
                "DEFINER": VIEW_DEFINER.replace("`", ""),
                "SECURITY_TYPE": "INVOKER",
                "CHARACTER_SET_CLIENT": "utf8mb4",
                "COLLATION_CONNECTION": Collation.AI_CI.value,
            }


def _processlist(view: ServerState) -> Iterator[Row]:
    for process in view.processes():
        yield {
            "ID": process.connection_id,
            "USER": process.user,
            "HOST": process.host,
            "DB": process.database,
            "COMMAND": process.command,
            "TIME": int(process.time_s),
            "STATE": process.state,
            "INFO": process.info,
            "EXECUTION_ENGINE": "PRIMARY",  # Only the table in performance_schema has this column.
        }


def _threads(view: ServerState) -> Iterator[Row]:
    for process in view.processes():
        yield {
            "THREAD_ID": process.connection_id,
            "NAME": "thread/sql/one_connection",
            "TYPE": "FOREGROUND",
            "PROCESSLIST_ID": process.connection_id,
            "PROCESSLIST_USER": process.user,
            "PROCESSLIST_HOST": process.host,
            "PROCESSLIST_DB": process.database,
            "PROCESSLIST_COMMAND": process.command,
            "PROCESSLIST_TIME": int(process.time_s),
            "PROCESSLIST_STATE": process.state,
            "PROCESSLIST_INFO": process.info,
            "INSTRUMENTED": "YES",
            "HISTORY": "YES",
            "CONNECTION_TYPE": "TCP/IP",
            "EXECUTION_ENGINE": "PRIMARY",
            "CONTROLLED_MEMORY": 0,
            "MAX_CONTROLLED_MEMORY": 0,
            "TOTAL_MEMORY": 0,
            "MAX_TOTAL_MEMORY": 0,
            "TELEMETRY_ACTIVE": "NO",
        }


def _sys_processlist(view: ServerState) -> Iterator[Row]:
    for process in view.processes():
        yield {
            "thd_id": process.connection_id,
            "conn_id": process.connection_id,
            "user": f"{process.user}@{process.host}",
            "db": process.database,
            "command": process.command,
            "state": process.state,
            "time": int(process.time_s),
            "current_statement": process.info,
            "execution_engine": "PRIMARY",
            "full_scan": "NO",
        }


def grantee(user: str) -> str:
    """Return `user` in the ``'user'@'%'`` form that the privilege tables use."""
    doubled = user.replace("'", "''")
    return f"'{doubled}'@'%'"


def _user(view: ServerState) -> Iterator[Row]:
    """Yield the session's own row of ``mysql.user``, in which only ``Select_priv`` is granted."""
    privileges = ("Y",) + ("N",) * 28
    tls_requirements = ("", "", "", "")
    resource_limits = (0, 0, 0, 0)
    # The columns are plugin, authentication_string, password_expired, password_last_changed,
    # password_lifetime and account_locked.
    authentication = ("caching_sha2_password", "", "N", None, None, "N")
    role_privileges = ("N", "N")
    yield "%", view.user, *privileges, *tls_requirements, *resource_limits, *authentication, *role_privileges


_FIXED: dict[tuple[str, str], Callable[[ServerCatalog], Iterable[Row]]] = {
    ("information_schema", "character_sets"): lambda _: CHARACTER_SETS,
    ("information_schema", "collations"): lambda _: COLLATIONS,
    ("information_schema", "collation_character_set_applicability"): lambda _: (
        row[:2] for row in COLLATIONS
    ),
    ("information_schema", "columns"): _columns,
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
        connections = self.processes() if self.is_restricted else self.connections.list()
        running_count = sum(connection.info is not None for connection in connections)
        statement_count = 0 if self.is_restricted else self.statements
        uptime_s = max(self.uptime_s, 1)  # Clients divide by the uptime.
        attributes = self.session.attributes if of_session else {}

        status: dict[str, object] = {
            **dict.fromkeys(_NEVER_COUNTED, 0),
            "Com_select": statement_count,
            "Compression": "OFF",
            "Connections": max((connection.connection_id for connection in connections), default=0),
            "Queries": statement_count,
            "Questions": statement_count,
            "Ssl_cipher": attributes.get(SSL_CIPHER, ""),
            "Ssl_version": attributes.get(SSL_VERSION, ""),
            "Threads_connected": len(connections),
            "Threads_running": max(1, running_count),
            "Uptime": uptime_s,
            "Uptime_since_flush_status": uptime_s,
        }
        return [(name, str(value)) for name, value in sorted(status.items())]

    def user_variables(self) -> Sequence[tuple[str, str | None]]:
        return [
            (name, None if value is None else str(value))
            for name, value in sorted(self.session.user_variables.items())
        ]
