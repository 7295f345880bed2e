"""Implements SHOW, DESCRIBE and CHECK TABLE.

Most SHOW statements are translated into a SELECT on a system table. `Show.show` returns the SQL text, and the
caller runs it like any other query. For output that has no table, such as definitions, grants and warnings,
it returns the result directly.

See "SHOW Statements", "DESCRIBE Statement" and "CHECK TABLE Statement" in the MySQL manual.
"""

import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from z4sql.mysql.dictionary.catalog import VIEW_DEFINER, ServerCatalog
from z4sql.mysql.errors import (
    NoDatabase,
    SqlError,
    UnknownDatabase,
    UnknownTable,
    Unsupported,
    access_denied,
    mysql_error,
)
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.tokens import Cursor, Statement
from z4sql.mysql.result import ResultSet
from z4sql.mysql.statements.fixed_results import (
    INT,
    LONG_TEXT,
    TEXT,
    UINT,
    definition,
    result_set,
    text_columns,
)
from z4sql.mysql.statements.session import Session, UserDirectory
from z4sql.mysql.values.types import (
    Collation,
    ColumnDefinition,
    Kind,
    ResultColumn,
    TableDefinition,
    ViewDefinition,
)


@dataclass(slots=True, frozen=True)
class _Listing:
    """The definition of a SHOW statement as a SELECT on a system table.

    Attributes:
        columns: The output columns, each as ``header=COLUMN``, or as one name if the two are the same.
        tested: The index of the column that a LIKE clause matches.
    """

    table: str
    columns: tuple[str, ...]
    tested: int = 0
    schema: str = ""
    """The name of the column that holds the database name, if the SHOW statement lists a single database."""

    def select(self, conditions: list[str], first_header: str = "") -> str:
        """Return the SELECT that implements this SHOW statement, filtered by all of the SQL `conditions`.

        If `first_header` is not empty, it replaces the header of the first column.
        """
        items = []
        for index, pair in enumerate(self.columns):
            header, _, column = pair.partition("=")
            column = column or header
            if index == 0 and first_header:
                header = first_header
            items.append(f"{column} AS {quoted(header)}")

        where = f" WHERE {' AND '.join(conditions)}" if conditions else ""
        return f"SELECT {', '.join(items)} FROM {self.table}{where}"  # noqa: S608 - names of the catalog

    @property
    def tested_column(self) -> str:
        header, _, column = self.columns[self.tested].partition("=")
        return column or header


def _listings() -> dict[str, _Listing]:
    """Load ``listings.toml``. The name of each section lists its statements, separated by bars."""
    sections = tomllib.loads(Path(__file__).with_name("listings.toml").read_text())

    listings: dict[str, _Listing] = {}
    for statements, fields in sections.items():
        # The list of columns may span several lines.
        column_list = " ".join(fields.pop("columns").split())
        listing = _Listing(columns=tuple(column_list.split(", ")), **fields)
        for statement in statements.split(" | "):
            listings[statement] = listing
    return listings


_LISTINGS: Final = _listings()
"""The system table and columns that implement each SHOW statement, keyed by the keywords after SHOW."""
_SPECIAL: Final = frozenset({"TABLES", "FULL TABLES", "COLUMNS", "FULL COLUMNS", "INDEX"})
"""The SHOW statements that `Show.show` handles separately, to check that their database or table exists."""


_UNFILTERED: Final = frozenset({"ENGINES", "STORAGE", "PLUGINS"})
_PROCESSLIST: Final = ("Id", "User", "Host", "db", "Command", "Time", "State")
_COLUMN_WORDS: Final = frozenset({"COLUMNS", "FIELDS"})
_INDEX_WORDS: Final = frozenset({"INDEX", "INDEXES", "KEYS"})
_WITH_FULL: Final = _COLUMN_WORDS | {"TABLES", "PROCESSLIST", "TRIGGERS"}
_WITH_EXTENDED: Final = _COLUMN_WORDS | _INDEX_WORDS | {"TABLES"}
_CLIENT = "SUPER, REPLICATION CLIENT"
_REPLICA = "REPLICATION SLAVE"
_PRIVILEGES: dict[tuple[str, ...], str] = {
    ("BINARY", "LOGS"): _CLIENT,
    ("BINARY", "LOG", "STATUS"): _CLIENT,
    ("MASTER", "LOGS"): _CLIENT,
    ("MASTER", "STATUS"): _CLIENT,
    ("REPLICA", "STATUS"): _CLIENT,
    ("SLAVE", "STATUS"): _CLIENT,
    ("BINLOG", "EVENTS"): _REPLICA,
    ("RELAYLOG", "EVENTS"): _REPLICA,
    ("REPLICAS",): _REPLICA,
    ("SLAVE", "HOSTS"): _REPLICA,
}
_ENGINE_NAMES: Final = frozenset({"ALL", "INNODB", "PERFORMANCE_SCHEMA"})
_ADMINISTRATION_WORDS: Final = frozenset({words[0] for words in _PRIVILEGES} | {"ENGINE"})


class Show:
    """A parser and handler for one SHOW, DESCRIBE or CHECK TABLE statement in a session."""

    def __init__(
        self, source: Statement, session: Session, catalog: ServerCatalog, users: UserDirectory
    ) -> None:
        self._source = source
        self._users = users
        self._session = session
        self._catalog = catalog
        self._cursor = Cursor(source, 1)

    def show(self) -> str | ResultSet:
        """Parse a SHOW statement, and return the text of an equivalent SELECT on a system table.

        If no system table holds the requested data, return the finished result set instead.

        Raises:
            SqlError: If the syntax is invalid (1064), a table (1146) or database (1049) is unknown, or the
                statement requires a privilege that is not granted (1227).
        """
        cursor = self._cursor
        extended = cursor.accept("EXTENDED")
        full = cursor.accept("FULL")
        word = cursor.word
        if (extended and word not in _WITH_EXTENDED) or (full and word not in _WITH_FULL):
            raise cursor.problem()

        for words, listing in _LISTINGS.items():
            if words not in _SPECIAL and cursor.accept(*words.split()):
                return self._listing(word, listing)

        return self._show_special(word, full=full)

    def _show_special(self, word: str, *, full: bool) -> str | ResultSet:
        """Handle a SHOW statement that needs more than its entry in `_LISTINGS`. The cursor is at `word`."""
        cursor = self._cursor
        match word:
            case "TABLES":
                cursor.accept("TABLES")
                database = self._from_database()
                listing = _LISTINGS["FULL TABLES" if full else "TABLES"]
                return self._filter_listing(listing, {"TABLE_SCHEMA": database}, f"Tables_in_{database}")
            case _ if word in _COLUMN_WORDS:
                return self._of_table(_LISTINGS["FULL COLUMNS" if full else "COLUMNS"])
            case _ if word in _INDEX_WORDS:
                return self._of_table(_LISTINGS["INDEX"])
            case "PROCESSLIST":
                cursor.accept("PROCESSLIST")
                cursor.end()
                info = "Info" if full else "Info=LEFT(INFO, 100)"
                listing = _Listing("information_schema.PROCESSLIST", (*_PROCESSLIST, info))
                return listing.select([])
            case "CREATE":
                return self._create()
            case "GLOBAL" | "SESSION" | "LOCAL" | "VARIABLES" | "STATUS":
                return self._variables()
            case "GRANTS":
                cursor.accept("GRANTS")
                return show_grants(cursor, self._session, self._users, self._catalog.database)
            case "PRIVILEGES":
                cursor.accept("PRIVILEGES")
                cursor.end()
                return _privileges()
            case "WARNINGS" | "ERRORS" | "COUNT":
                return self._diagnostics()
            case "PROFILES" | "PROFILE":
                return self._profiles()
            case "PROCEDURE" | "FUNCTION":
                raise self._code()
            case _ if word in _ADMINISTRATION_WORDS:
                raise _administration_error(cursor)
            case _:
                raise cursor.problem()

    def describe(self) -> str:
        """Parse ``DESCRIBE table [column | 'pattern']``, and return an equivalent SELECT."""
        cursor = self._cursor
        table = self.table(*cursor.table_name())
        conditions = _equal({"TABLE_SCHEMA": table.database, "TABLE_NAME": table.name})

        if not cursor.finished:
            if cursor.is_string:
                pattern = self._source.written(cursor.at)
                cursor.string()
            else:
                pattern = _text(cursor.name())
            conditions.append(f"COLUMN_NAME LIKE {pattern}")

        cursor.end()
        return _LISTINGS["COLUMNS"].select(conditions)

    def check(self) -> ResultSet:
        """Return the result of CHECK TABLE or CHECKSUM TABLE. The status is always OK and the checksum NULL.

        Raises:
            UnknownTable: If a table does not exist (1146).
        """
        cursor = self._cursor
        if not cursor.accept_any("TABLE", "TABLES"):
            raise self._source.problem(1)

        tables: list[TableDefinition] = []
        cursor.listed(lambda: tables.append(self.table(*cursor.table_name())))
        names = [f"{table.database}.{table.name}" for table in tables]

        # The options have no effect.
        while cursor.accept_any("QUICK", "FAST", "MEDIUM", "EXTENDED", "CHANGED", "FOR", "UPGRADE"):
            pass
        cursor.end()

        if self._source.word(0) == "CHECKSUM":
            checksum_columns = (ResultColumn("Table", TEXT), ResultColumn("Checksum", INT))
            return result_set(checksum_columns, [(name, None) for name in names])

        columns = text_columns("Table", "Op", "Msg_type", "Msg_text")
        return result_set(columns, [(name, "check", "status", "OK") for name in names])

    def table(self, database: str | None, name: str) -> TableDefinition:
        """Return the definition of a table in `database`, or in the session's default database if None.

        Raises:
            NoDatabase: If no database is given or selected (1046).
            UnknownDatabase: If the database does not exist (1049).
            UnknownTable: If the table does not exist (1146).
        """
        database = self._database(database)
        found = self._catalog.table(database, name)
        if found is None:
            raise UnknownTable(f"Table '{database}.{name}' doesn't exist")
        return found

    def _database(self, name: str | None) -> str:
        chosen = name if name is not None else self._session.database
        if chosen is None:
            raise NoDatabase()
        if chosen.lower() not in self._catalog.databases():
            raise UnknownDatabase(f"Unknown database '{chosen}'")
        return chosen

    def _from_database(self) -> str:
        """Parse an optional ``FROM database``, and return that database or the session's default."""
        name = self._cursor.name() if self._cursor.accept_any("FROM", "IN") else None
        return self._database(name)

    def _listing(self, word: str, listing: _Listing) -> str:
        """Parse the rest of a SHOW statement and return its SELECT. `word` is the first word after SHOW."""
        equal: dict[str, str] = {}
        if listing.schema:
            equal[listing.schema] = self._from_database()

        if word in ("PROCEDURE", "FUNCTION"):
            equal["ROUTINE_TYPE"] = word
        if word in _UNFILTERED:
            self._cursor.end()
        if word == "OPEN":
            # No table is ever open, so use a condition that matches nothing.
            if self._cursor.accept_any("FROM", "IN"):
                self._database(self._cursor.name())
            equal["TABLE_NAME"] = ""

        first_header = "Database" if listing is _LISTINGS["DATABASES"] else ""
        return self._filter_listing(listing, equal, first_header)

    def _of_table(self, listing: _Listing) -> str:
        """Parse ``{COLUMNS | INDEX} FROM table [FROM database]`` and its filter, and return the SELECT."""
        cursor = self._cursor
        cursor.at += 1
        if not cursor.accept_any("FROM", "IN"):
            raise cursor.problem()

        database, name = cursor.table_name()
        if cursor.accept_any("FROM", "IN"):
            database = cursor.name()

        table = self.table(database, name)
        return self._filter_listing(listing, {"TABLE_SCHEMA": table.database, "TABLE_NAME": table.name})

    def _filter_listing(self, listing: _Listing, equal: dict[str, str], first_header: str = "") -> str:
        """Parse an optional LIKE or WHERE clause, and return the filtered SELECT for `listing`.

        Args:
            equal: Additional filters, as the required value of each column.
            first_header: A replacement for the first column's header. A LIKE pattern is appended to it.
        """
        cursor = self._cursor
        conditions = _equal(equal)

        if cursor.accept("LIKE"):
            pattern_index = cursor.at
            pattern = cursor.string()
            cursor.end()
            conditions.append(f"{listing.tested_column} LIKE {self._source.written(pattern_index)}")
            if first_header:
                first_header = f"{first_header} ({pattern})"
            return listing.select(conditions, first_header)

        listed = listing.select(conditions, first_header)
        if not cursor.accept("WHERE"):
            cursor.end()
            return listed

        # The client's condition refers to the headers, so apply it to the listing as a derived table.
        headers = [quoted(pair.partition("=")[0]) for pair in listing.columns]
        if first_header:
            headers[0] = quoted(first_header)
        select_list = ", ".join(f"{header} AS {header}" for header in headers)
        return f"SELECT {select_list} FROM ({listed}) AS listed WHERE ({self._condition()})"  # noqa: S608 - the client's own query

    def _condition(self) -> str:
        """Return the rest of the statement as a condition, quoting ``charset``, which is also a keyword."""
        tokens = self._source.tokens
        first_index = self._cursor.at
        text = self._cursor.rest()
        text_offset = tokens[first_index].start

        # Replace from the end, so that the offsets of earlier tokens stay valid.
        for index in reversed(range(first_index, len(tokens))):
            if self._source.word(index) == "CHARSET":
                start = tokens[index].start - text_offset
                end = tokens[index].end + 1 - text_offset
                text = f"{text[:start]}`charset`{text[end:]}"
        return text

    def _variables(self) -> str:
        """Parse ``[GLOBAL | SESSION] {VARIABLES | STATUS}`` and its filter, and return the SELECT."""
        scope = self._cursor.accept_any("GLOBAL", "SESSION", "LOCAL")
        kind = self._cursor.accept_any("VARIABLES", "STATUS")
        if not kind:
            raise self._source.problem(self._cursor.at)

        prefix = "global" if scope == "GLOBAL" else "session"
        table = f"performance_schema.{prefix}_{kind.lower()}"
        listing = _Listing(table, ("Variable_name", "Value=VARIABLE_VALUE"))
        return self._filter_listing(listing, {})

    def _diagnostics(self) -> ResultSet:
        """Return the result of ``SHOW [COUNT(*)] {WARNINGS | ERRORS}``."""
        cursor = self._cursor
        if cursor.accept("COUNT"):
            return self._diagnostics_count()

        kind = cursor.accept_any("WARNINGS", "ERRORS")
        diagnostics = self._session.diagnostics
        conditions = diagnostics.errors if kind == "ERRORS" else diagnostics.rows

        offset, limit = cursor.limit()
        end = None if limit is None else offset + limit
        rows = [(condition.level, int(condition.code), condition.message) for condition in conditions]

        level, message = text_columns("Level", "Message", nullable=False)
        columns = (level, ResultColumn("Code", UINT, nullable=False), message)
        return result_set(columns, rows[offset:end])

    def _diagnostics_count(self) -> ResultSet:
        """Return the result of ``SHOW COUNT(*) {WARNINGS | ERRORS}``. The cursor is after COUNT."""
        cursor = self._cursor
        if not (cursor.symbol("(") and cursor.symbol("*") and cursor.symbol(")")):
            raise cursor.problem()
        kind = cursor.accept_any("WARNINGS", "ERRORS")
        cursor.end()
        if not kind:
            raise cursor.problem()

        variable = "error_count" if kind == "ERRORS" else "warning_count"
        column = ResultColumn(f"@@session.{variable}", UINT)
        return result_set((column,), [(self._session.variable(variable),)])

    def _profiles(self) -> ResultSet:
        """Return the empty result of SHOW PROFILES.

        Raises:
            Unsupported: For SHOW PROFILE, because queries are not profiled (1235).
        """
        if self._cursor.accept("PROFILE"):
            raise Unsupported("Query profiling is not supported; use EXPLAIN ANALYZE to time a query")
        self._cursor.accept("PROFILES")
        self._cursor.end()
        return result_set(text_columns("Query_ID", "Duration", "Query", nullable=False), [])

    def _code(self) -> SqlError:
        """Return the error for SHOW PROCEDURE CODE or SHOW FUNCTION CODE.

        MySQL supports these only in debug builds. See "SHOW PROCEDURE CODE Statement" in its manual.
        """
        cursor = self._cursor
        cursor.accept_any("PROCEDURE", "FUNCTION")
        if not cursor.accept("CODE"):
            return self._cursor.problem()
        cursor.table_name()
        return mysql_error(ErrorCode.FEATURE_DISABLED)

    def _create(self) -> ResultSet:
        cursor = self._cursor
        cursor.accept("CREATE")
        kind = cursor.accept_any("TABLE", "VIEW", "DATABASE", "SCHEMA", "USER", *NO_SUCH_PROGRAM)
        if not kind:
            raise self._cursor.problem()

        if kind in ("DATABASE", "SCHEMA"):
            if_not_exists = cursor.accept("IF", "NOT", "EXISTS")
            name = cursor.name()
            cursor.end()
            return create_database(self._database(name).lower(), if_not_exists=if_not_exists)
        if kind == "USER":
            return show_create_user(cursor, self._session)

        database, name = cursor.table_name()
        cursor.end()
        if kind in NO_SUCH_PROGRAM:
            raise NO_SUCH_PROGRAM[kind](name)

        table = self.table(database, name)
        if isinstance(table, ViewDefinition) and table.view:
            return _create_view(table)
        if kind == "VIEW":
            raise mysql_error(ErrorCode.WRONG_OBJECT, table.database, table.name)
        return definition("Table", table.name, create_table(table))


def find_condition(source: Statement) -> int:
    """Return the index of the first token after WHERE in a SHOW statement."""
    where_index = next(index for index in range(len(source.tokens)) if source.word(index) == "WHERE")
    return where_index + 1


def _equal(values: dict[str, str]) -> list[str]:
    """Return an SQL equality condition for each column in `values`.

    The values are not escaped, so they must be catalog names or keywords.
    """
    return [f"{column} = '{value}'" for column, value in values.items()]


def _privileges() -> ResultSet:
    rows = [
        ("Select", "Tables", "To retrieve rows from table"),
        ("Usage", "Server Admin", "No privileges - allow connect only"),
    ]
    return result_set(text_columns("Privilege", "Context", "Comment", nullable=False), rows)


def _administration_error(cursor: Cursor) -> SqlError:
    """Return the error for an administrative SHOW statement, such as SHOW BINARY LOGS.

    This is access denied (1227), unless MySQL would not recognize the statement (1064) or the engine (1286).
    """
    if cursor.accept("ENGINE"):
        name = cursor.name()
        if cursor.accept_any("STATUS", "MUTEX", "LOGS"):
            if name.upper() not in _ENGINE_NAMES:
                return mysql_error(ErrorCode.UNKNOWN_STORAGE_ENGINE, name)
            return access_denied("PROCESS")

    for words, privileges in _PRIVILEGES.items():
        if cursor.accept(*words):
            return access_denied(privileges)
    return cursor.problem()


_DATABASE_CHARACTER_SETS = {"information_schema": "utf8mb3"}
_DEFAULT_CHARACTER_SET = "utf8mb4 COLLATE utf8mb4_0900_ai_ci"


def create_database(name: str, *, if_not_exists: bool) -> ResultSet:
    """Return the result of SHOW CREATE DATABASE. If `if_not_exists` is True, include IF NOT EXISTS."""
    condition = "/*!32312 IF NOT EXISTS*/ " if if_not_exists else ""
    character_set = _DATABASE_CHARACTER_SETS.get(name, _DEFAULT_CHARACTER_SET)
    text = (
        f"CREATE DATABASE {condition}{quoted(name)} /*!40100 DEFAULT CHARACTER SET {character_set} */ "
        "/*!80016 DEFAULT ENCRYPTION='N' */"
    )
    return definition("Database", name, text)


NO_SUCH_PROGRAM: dict[str, Callable[[str], SqlError]] = {
    "PROCEDURE": lambda name: mysql_error(ErrorCode.SP_DOES_NOT_EXIST, name),
    "FUNCTION": lambda name: SqlError(f"FUNCTION {name} does not exist", code=ErrorCode.SP_DOES_NOT_EXIST),
    "TRIGGER": lambda _name: mysql_error(ErrorCode.TRG_DOES_NOT_EXIST),
    "EVENT": lambda name: mysql_error(ErrorCode.EVENT_DOES_NOT_EXIST, name),
}
"""MySQL's "does not exist" error for each kind of stored program. z4 has no stored programs."""


def _create_view(view: ViewDefinition) -> ResultSet:
    """Return the result of SHOW CREATE VIEW. See "SHOW CREATE VIEW Statement" in the MySQL manual."""
    text = f"CREATE ALGORITHM=UNDEFINED DEFINER={VIEW_DEFINER} SQL SECURITY INVOKER VIEW {quoted(view.name)}"
    columns = text_columns("View", "Create View", "character_set_client", "collation_connection")
    return result_set(columns, [(view.name, f"{text} AS {view.select}", "utf8mb4", "utf8mb4_0900_ai_ci")])


def quoted(name: str) -> str:
    """Return `name` as a backtick-quoted SQL identifier."""
    doubled = name.replace("`", "``")
    return f"`{doubled}`"


def create_table(table: TableDefinition) -> str:
    """Return the CREATE TABLE statement for `table`, as MySQL's SHOW CREATE TABLE formats it."""
    lines = [
        _column(column, is_invisible=table.is_invisible(column))
        for column in (*table.columns, *table.computed)
    ]
    for name, unique, columns in table.keys:
        names = ",".join(quoted(column) for column in columns)
        if name == "PRIMARY":
            lines.append(f"  PRIMARY KEY ({names})")
        elif unique:
            lines.append(f"  UNIQUE KEY {quoted(name)} ({names})")
        else:
            lines.append(f"  KEY {quoted(name)} ({names})")

    body = ",\n".join(lines)
    options = "ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_0900_ai_ci"
    comment = f" COMMENT={_text(table.comment)}" if table.comment else ""
    return f"CREATE TABLE {quoted(table.name)} (\n{body}\n) {options}{comment}"


def _text(value: str) -> str:
    doubled = value.replace("'", "''")
    return f"'{doubled}'"


def _column(column: ColumnDefinition, *, is_invisible: bool) -> str:
    """Return the line of SHOW CREATE TABLE that defines `column`."""
    parts = [f"  {quoted(column.name)} {column.column_type}"]
    if column.type.kind is Kind.STRING and column.type.collation is not Collation.AI_CI:
        parts.append(f"CHARACTER SET utf8mb4 COLLATE {column.type.collation.value}")

    if not column.nullable:
        parts.append("NOT NULL")
    elif column.column_type not in ("text", "longtext", "longblob"):
        parts.append("DEFAULT NULL")

    if is_invisible:
        parts.append("/*!80023 INVISIBLE */")
    if column.comment:
        parts.append(f"COMMENT {_text(column.comment)}")
    return " ".join(parts)


def show_grants(cursor: Cursor, session: Session, users: UserDirectory, database: str) -> ResultSet:
    """Return the result of SHOW GRANTS. `cursor` must be positioned after the keyword GRANTS.

    Raises:
        SqlError: If a non-administrator requests another user's grants (1142), or that user does not exist
            (1141).
    """
    name = session.user
    if cursor.accept("FOR"):
        name = _account(cursor, session)
        if cursor.accept("USING"):
            # Ignored, because roles are part of the account in z4.
            cursor.listed(lambda: _account(cursor, session))
    cursor.end()

    user = users.by_name(name)
    if name != session.user:
        # Check the permission first, so that the error does not reveal whether the user exists.
        requester = users.by_name(session.user)
        if requester is None or not requester.is_admin:
            raise mysql_error(ErrorCode.TABLEACCESS_DENIED_ERROR, session.user, session.host, "'user'")
        if user is None:
            raise mysql_error(ErrorCode.NONEXISTING_GRANT, name)

    account = f"{quoted(name)}@`%`"
    lines = [(f"GRANT USAGE ON *.* TO {account}",)]
    if user is None or user.can_read:
        # Metabase reads the second row to determine which tables it may sync.
        lines.append((f"GRANT SELECT ON {quoted(database)}.* TO {account}",))
    return result_set((ResultColumn(f"Grants for {name}@%", LONG_TEXT),), lines)


def show_create_user(cursor: Cursor, session: Session) -> ResultSet:
    """Return the result of SHOW CREATE USER. `cursor` must be positioned after the keyword USER.

    See "SHOW CREATE USER Statement" in the MySQL manual.

    Raises:
        SqlError: If the account is not the session's own (1044).
    """
    name = _account(cursor, session)
    cursor.end()
    if name != session.user:
        raise mysql_error(ErrorCode.DBACCESS_DENIED_ERROR, session.user)

    text = (
        f"CREATE USER {quoted(name)}@`%` IDENTIFIED WITH 'caching_sha2_password' REQUIRE NONE "
        "PASSWORD EXPIRE DEFAULT ACCOUNT UNLOCK PASSWORD HISTORY DEFAULT PASSWORD REUSE INTERVAL DEFAULT "
        "PASSWORD REQUIRE CURRENT DEFAULT"
    )
    return result_set((ResultColumn(f"CREATE USER for {name}@%", LONG_TEXT),), [(text,)])


def _account(cursor: Cursor, session: Session) -> str:
    """Parse ``'name'[@'host']`` or ``CURRENT_USER[()]``, and return the user name. The host is ignored."""
    if cursor.accept("CURRENT_USER"):
        if cursor.symbol("(") and not cursor.symbol(")"):
            raise cursor.problem()
        return session.user

    name = _name(cursor)
    if cursor.symbol("@"):
        _name(cursor)
    return name


def _name(cursor: Cursor) -> str:
    return cursor.string() if cursor.is_string else cursor.name()
