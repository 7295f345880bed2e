"""Per-connection state: variables, named prepared statements and the last statement's diagnostics."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Protocol

from z4sql.mysql.context import EVERYTHING, Consistency, Grant, ResourceLimits, StatementContext
from z4sql.mysql.dictionary.system_variables import (
    SELECT_LIMIT_NONE,
    Value,
    system_variable,
    variable_in,
)
from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.tokens import MODES, Statement
from z4sql.mysql.statements.prepared import PreparedStatement, require_capacity
from z4sql.mysql.statements.user_variables import UserVariables
from z4sql.mysql.statements.variables import time_zone
from z4sql.mysql.values.types import Collation, find_collation
from z4sql.mysql.values.warnings import RaisedCondition, Warnings


class User(Protocol):
    """The permissions of a user. An administrator may read all rows, and manage other users' connections."""

    @property
    def is_admin(self) -> bool: ...

    @property
    def can_read(self) -> bool: ...

    @property
    def grant(self) -> Grant: ...


class UserDirectory(Protocol):
    """The users and their current permissions."""

    def by_name(self, name: str) -> User | None: ...


class _AnonymousUser(NamedTuple):
    is_admin: bool
    can_read: bool = True
    grant: Grant = EVERYTHING


class _NoAccounts:
    def by_name(self, name: str) -> User:
        return _AnonymousUser(is_admin=name == "root")


NO_ACCOUNTS: Final[UserDirectory] = _NoAccounts()
"""The user directory if authentication is disabled. Every name may read, and ``root`` is an administrator."""


OWN_ATTRIBUTES: Final = "_z4_"
"""The prefix of the session attributes that the server sets. Clients cannot set them."""
SSL_CIPHER: Final = OWN_ATTRIBUTES + "ssl_cipher"
SSL_VERSION: Final = OWN_ATTRIBUTES + "ssl_version"


_DIAGNOSTICS_KEYWORDS = frozenset({"WARNINGS", "ERRORS", "COUNT"})
_COUNTED = frozenset({"ERROR_COUNT", "WARNING_COUNT"})
_ERROR = "Error"


@dataclass(slots=True, frozen=True)
class Diagnostics:
    """The errors, warnings and notes of a statement, as SHOW WARNINGS reports them.

    Attributes:
        rows: The first conditions raised, limited as by MySQL's ``max_error_count``.
        count: The total number of conditions, including those not in `rows`.
    """

    rows: tuple[RaisedCondition, ...] = ()
    count: int = 0

    @property
    def errors(self) -> tuple[RaisedCondition, ...]:
        return tuple(row for row in self.rows if row.level == _ERROR)

    @classmethod
    def of(cls, warnings: Warnings) -> Diagnostics:
        return cls(tuple(warnings.conditions), warnings.count)

    def with_conditions(self, conditions: Sequence[RaisedCondition]) -> Diagnostics:
        """Return a copy of these diagnostics with `conditions` appended."""
        return Diagnostics((*self.rows, *conditions), self.count + len(conditions))

    def with_error(self, error: SqlError) -> Diagnostics:
        """Return a copy of these diagnostics with the error that terminated the statement appended."""
        return self.with_conditions([RaisedCondition(error.code, error.message, _ERROR)])


NO_DIAGNOSTICS = Diagnostics()


def reads_diagnostics(source: Statement) -> bool:
    """Return True if the statement reads the previous diagnostics, and so must not clear them."""
    match source.word(0):
        case "SHOW":
            return source.word(1) in _DIAGNOSTICS_KEYWORDS
        case "SELECT":
            return any(source.value(at) in _COUNTED for at in range(1, 16))
        case _:
            return False


_READ_SOON_MS = 20
"""The parsing time, in milliseconds, above which parsing counts toward a statement's time limit."""


MAX_STATEMENTS: Final = 1024
"""The maximum number of named prepared statements per session, the same as for the binary protocol."""


class NamedStatements:
    """The statements that one session has created with PREPARE, by case-insensitive name."""

    def __init__(self) -> None:
        self._statements: dict[str, PreparedStatement] = {}

    def deallocate(self, name: str) -> None:
        """Remove the prepared statement called `name`, if it exists."""
        self._statements.pop(name.lower(), None)

    def require_capacity(self, text: str) -> None:
        """Check that the session is allowed to prepare another statement with the given SQL text.

        Raises:
            SqlError: If there would be too many statements (1461) or their total length would be too large
                (3170).
        """
        text_lengths = [len(statement.sql) for statement in self._statements.values()]
        require_capacity(text_lengths, len(text), MAX_STATEMENTS)

    def add(self, name: str, statement: PreparedStatement) -> None:
        self._statements[name.lower()] = statement

    def get(self, name: str, command: str) -> PreparedStatement:
        """Return the prepared statement called `name`.

        Raises:
            SqlError: If there is no such statement (1243). The message mentions `command`.
        """
        statement = self._statements.get(name.lower())
        if statement is None:
            raise mysql_error(ErrorCode.UNKNOWN_STMT_HANDLER, name, command)
        return statement

    def meant(self, source: Statement) -> Statement:
        """Return the statement that will actually run when the client sends `source`.

        If `source` is an EXECUTE of a known prepared statement, return that prepared statement. Otherwise
        return `source`.
        """
        name = source.name(1).lower() if source.word(0) == "EXECUTE" else ""
        statement = self._statements.get(name)
        return source if statement is None else statement.source

    def clear(self) -> None:
        self._statements.clear()


class Session:
    """The state of one client connection.

    Callers must validate the values of system variables before setting them.
    """

    def __init__(
        self,
        connection_id: int,
        user: str,
        host: str,
        database: str | None,
        attributes: dict[str, str],
        *,
        limits: ResourceLimits,
        facts: Mapping[str, Value] | None = None,
    ) -> None:
        """Create a session with default settings.

        Args:
            limits: The server's resource limits for queries.
            facts: Server-specific values of system variables, such as port and hostname, which override the
                defaults.
        """
        self.connection_id = connection_id
        self.user = user
        self.host = host
        self.database = database
        self.attributes = attributes
        self.user_variables = UserVariables()
        self.named_statements = NamedStatements()
        self.diagnostics: Diagnostics = NO_DIAGNOSTICS
        self.found_rows = 0
        self.row_count = -1
        """The value of ROW_COUNT(): 0 after a successful statement without a result set, otherwise -1."""
        self.started_s = time.monotonic()
        """The start time of the current or most recent statement, in `time.monotonic` seconds."""
        self._facts: Mapping[str, Value] = {} if facts is None else facts
        self._limits = limits
        self._set: dict[str, Value] = {}
        self._update_settings()

    def _update_settings(self) -> None:
        """Recompute the settings that are derived from system variables."""
        self._time_zone = time_zone(str(self.variable("time_zone")))

        collation_name = str(self.variable("collation_connection"))
        self._collation = find_collation(collation_name) or Collation.AI_CI

        modes = str(self.variable("sql_mode")).split(",")
        self.reading_modes = MODES.intersection(modes)
        """The enabled `sql_mode` flags that affect how SQL text is parsed."""

    def reset(self) -> None:
        """Reset the session to the state of a new connection, but keep its default database.

        See mysql_reset_connection() in the MySQL manual.
        """
        self.restore({})
        self.user_variables.clear()
        self.named_statements.clear()
        self.diagnostics = NO_DIAGNOSTICS
        self.found_rows = 0
        self.row_count = -1

    def server_variable(self, name: str) -> Value:
        """Return the value of the system variable ``@@global.name``.

        Raises:
            SqlError: If the variable is unknown (1193).
        """
        known = system_variable(name)
        return self._facts.get(known.name, known.default)

    def variable(self, name: str) -> Value:
        """Return the session's value of the system variable ``@@name``.

        Raises:
            SqlError: If the variable is unknown (1193).
        """
        variable = system_variable(name)
        match variable.name:
            case "pseudo_thread_id":
                return self.connection_id
            case "error_count":
                return len(self.diagnostics.errors)
            case "warning_count":
                return self.diagnostics.count
            case name if name in self._set:
                return self._set[name]
            case "timestamp":
                return time.time()
            case _:
                return self.server_variable(name)

    def set_variable(self, name: str, value: Value) -> None:
        """Set a system variable for this session. The caller must have validated the name and value."""
        self._set[name] = value
        self._update_settings()

    def unset_variable(self, name: str) -> None:
        """Reset a system variable to its default for this session."""
        self._set.pop(name, None)
        self._update_settings()

    def saved(self) -> dict[str, Value]:
        """Return a snapshot of the system variables that this session has set, for use with `restore`."""
        return dict(self._set)

    def restore(self, saved: dict[str, Value]) -> None:
        """Replace the session's system variables with a snapshot that the `saved` method returned."""
        self._set = dict(saved)
        self._update_settings()

    @property
    def autocommit(self) -> bool:
        return bool(self.variable("autocommit"))

    @property
    def wait_timeout_s(self) -> float:
        return float(self.variable("wait_timeout") or 0)

    @property
    def write_timeout_s(self) -> float:
        return float(self.variable("net_write_timeout") or 0)

    @property
    def max_allowed_packet(self) -> int:
        return int(self.variable("max_allowed_packet") or 0)

    def context(
        self, wall_us: int, *, hinted_time_ms: int = 0, grant: Grant = EVERYTHING
    ) -> StatementContext:
        """Return a snapshot of the session state for one statement. Later SET statements do not affect it.

        Args:
            wall_us: The statement's start time, in UTC microseconds.
            hinted_time_ms: The value of a MAX_EXECUTION_TIME hint, or 0 if there is none.
            grant: The rows that the user is permitted to read.
        """
        # `SET timestamp` fixes the time that statements see, unless it is 0.
        fixed_us = round(float(self._set.get("timestamp") or 0) * 1_000_000)
        if fixed_us:
            wall_us = fixed_us

        session_values = dict(self._set)
        session_values["pseudo_thread_id"] = self.connection_id
        session_values["timestamp"] = wall_us / 1_000_000
        session_values["error_count"] = self.variable("error_count")
        session_values["warning_count"] = self.variable("warning_count")

        def variable(qualified_name: str) -> Value:
            scope, _, name = qualified_name.rpartition(".")
            known = variable_in(scope, name)
            if known.name in session_values and scope != "global":
                return session_values[known.name]
            return self.server_variable(name)

        return StatementContext(
            wall_us=wall_us,
            time_zone=self._time_zone,
            database=self.database,
            user=self.user,
            host=self.host,
            connection_id=self.connection_id,
            sql_mode=frozenset(flag for flag in str(self.variable("sql_mode")).split(",") if flag),
            collation=self._collation,
            variable=variable,
            user_variables=dict(self.user_variables),
            found_rows=self.found_rows,
            row_count=self.row_count,
            limits=self._current_limits(hinted_time_ms),
            consistency=Consistency(self.variable("z4_consistency")),
            grant=grant,
        )

    @property
    def remaining_s(self) -> float | None:
        """The seconds left until the current statement's time limit, or None if there is no limit."""
        limit_ms = self._time_limit_ms(hinted_time_ms=0)
        if not limit_ms:
            return None

        elapsed_s = time.monotonic() - self.started_s
        return limit_ms / 1000 - elapsed_s

    def _time_limit_ms(self, hinted_time_ms: int) -> int:
        """Return a statement's time limit, or 0 if there is none."""
        # The first of these that is set applies: the hint, MySQL's variable, MariaDB's variable in seconds.
        requested_ms = hinted_time_ms
        if not requested_ms:
            requested_ms = int(self.variable("max_execution_time") or 0)
        if not requested_ms:
            requested_ms = int(float(self.variable("max_statement_time") or 0) * 1000)

        # A client can lower the server's limit, but cannot raise it.
        server_ms = self._limits.execution_time_ms
        if requested_ms and server_ms:
            return min(requested_ms, server_ms)
        return requested_ms or server_ms

    def _current_limits(self, hinted_time_ms: int) -> ResourceLimits:
        time_ms = self._time_limit_ms(hinted_time_ms)
        spent_ms = int((time.monotonic() - self.started_s) * 1000)
        if time_ms and spent_ms > _READ_SOON_MS:
            # The time spent parsing a long statement counts toward its limit.
            time_ms = max(1, time_ms - spent_ms)

        select_limit = int(self.variable("sql_select_limit") or 0)
        return replace(
            self._limits,
            execution_time_ms=time_ms,
            select_limit=None if select_limit == SELECT_LIMIT_NONE else select_limit,
        )
