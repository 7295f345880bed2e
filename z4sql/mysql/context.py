"""Defines the inputs of a statement other than its text, such as the time and session settings.

These inputs do not change while the statement runs.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from enum import Enum
from typing import Final, NamedTuple, Protocol

from z4sql.mysql.defaults import DEFAULT_MAX_SCANNED_ROWS, DEFAULT_TIMEOUT_MS
from z4sql.mysql.values.types import Collation, TableDefinition


class Consistency(Enum):
    """The read consistency level of a query.

    ``LOCAL`` reads the SQL replica, which may be stale. ``RECENT`` first waits until the replica is known to
    have been current a few seconds ago. ``LINEARIZABLE`` first waits until the replica includes every write
    that was committed before the query started.
    """

    LOCAL = "local"
    RECENT = "recent"
    LINEARIZABLE = "linearizable"


@dataclass(slots=True, frozen=True)
class ResourceLimits:
    """The time, row and size limits of one query.

    A value of 0 disables ``execution_time_ms``, ``max_scanned_rows`` or ``max_result_bytes``.
    """

    execution_time_ms: int = DEFAULT_TIMEOUT_MS
    max_scanned_rows: int = DEFAULT_MAX_SCANNED_ROWS
    max_result_bytes: int = 4 << 30
    select_limit: int | None = None
    """Maximum rows returned by a query that has no LIMIT clause. None means no limit, and 0 means no rows."""
    preview_rows: int = 0
    """The largest value of LIMIT plus OFFSET that is allowed in a query that reads a table without bounds."""
    memory_bytes: int = 512 << 20
    """The memory that all running queries share. It determines the size of the batches of a scan."""


class ReplicaPosition(Protocol):
    """The replication progress of the SQL replica.

    It provides the index of the last applied log entry, and the replica's lag behind the cluster.
    """

    @property
    def applied_index(self) -> int: ...

    @property
    def lag_ms(self) -> int: ...


class FixedPosition(NamedTuple):
    """A constant `ReplicaPosition`, for statements that run without a SQL replica."""

    applied_index: int = 0
    lag_ms: int = 0


NO_REPLICA: Final = FixedPosition()


class Grant(Protocol):
    """The values of `TableDefinition.grant_column` whose rows a user may read."""

    @property
    def patterns(self) -> tuple[str, ...]: ...

    @property
    def everything(self) -> bool: ...

    def allows(self, value: str, /) -> bool: ...


class _FullGrant:
    patterns = ("*",)
    everything = True

    def allows(self, _: str) -> bool:
        return True


EVERYTHING: Final[Grant] = _FullGrant()


@dataclass(slots=True, frozen=True)
class StatementContext:
    """The current time, session settings and permissions with which one statement runs.

    Attributes:
        wall_us: The start of the statement, in microseconds since the Unix epoch. NOW() converts it to
            ``time_zone``.
        sql_mode: The enabled SQL modes, in upper case.
        variable: A function that returns the system variable ``@@name``, given its lower-case name. The form
            ``global.name`` returns the global value. An unknown name raises `SqlError` 1193.
    """

    wall_us: int
    time_zone: tzinfo = UTC
    database: str | None = "z4"
    user: str = "root"
    host: str = "localhost"
    connection_id: int = 1
    sql_mode: frozenset[str] = frozenset({"ONLY_FULL_GROUP_BY"})
    collation: Collation = Collation.AI_CI
    """The collation of string literals, as set by SET NAMES or ``collation_connection``."""
    variable: Callable[[str], object] | None = None
    user_variables: Mapping[str, object] = field(default_factory=dict)
    found_rows: int = 0
    row_count: int = -1
    limits: ResourceLimits = ResourceLimits()
    consistency: Consistency = Consistency.LINEARIZABLE
    grant: Grant = EVERYTHING
    """The user's permissions, which determine the rows that are visible."""
    position: ReplicaPosition = NO_REPLICA


class Catalog(Protocol):
    """The interface for looking up databases and table definitions."""

    def databases(self) -> list[str]: ...

    def table(self, database: str, name: str) -> TableDefinition | None:
        """Return the table with this name or alias, or None.

        Names are case-insensitive.
        """
        ...
