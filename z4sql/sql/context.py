"""What a statement may depend on besides its text: clock, zone, session; fixed while it runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from enum import Enum
from typing import Final, NamedTuple, Protocol

from z4sql.access.users import EVERYTHING, Grant
from z4sql.sql.values.types import Collation, TableDefinition


class Consistency(Enum):
    LOCAL = "local"
    LINEARIZABLE = "linearizable"


@dataclass(slots=True, frozen=True)
class ResourceLimits:
    """What one query may use. 0 = no limit, but for those that are always limited."""

    execution_time_ms: int = 30_000
    scanned_rows_max: int = 20_000_000
    result_bytes_max: int = 4 << 30
    select_limit: int | None = None
    """Rows of queries without a LIMIT of their own; 0 is none of them."""


class CopyPosition(Protocol):
    """The applied index of the SQL process's copy of the tasks, and how far it lags behind the cluster."""

    @property
    def applied_index(self) -> int: ...

    @property
    def lag_ms(self) -> int: ...


class FixedPosition(NamedTuple):
    """A `CopyPosition` for statements that run without a copy."""

    applied_index: int = 0
    lag_ms: int = 0


NO_COPY: Final = FixedPosition()


@dataclass(slots=True, frozen=True)
class StatementContext:
    """``now_us`` is UTC; NOW() shows it in ``time_zone``. ``variable`` looks up ``@@name`` (lower case).

    Of ``global.name`` it gives the server's value. ``variable`` raises `SqlError` 1193 for unknown names.
    ``sql_mode`` is a set of upper-case flags.
    """

    now_us: int
    time_zone: tzinfo = UTC
    database: str | None = "z4"
    user: str = "root"
    host: str = "localhost"
    connection_id: int = 1
    sql_mode: frozenset[str] = frozenset({"ONLY_FULL_GROUP_BY"})
    collation: Collation = Collation.AI_CI
    """Of constants: what SET NAMES and ``collation_connection`` say."""
    variable: Callable[[str], object] | None = None
    user_variables: Mapping[str, object] = field(default_factory=dict)
    found_rows: int = 0
    row_count: int = -1
    limits: ResourceLimits = ResourceLimits()
    consistency: Consistency = Consistency.LOCAL
    grant: Grant = EVERYTHING
    """The namespaces that the user may see."""
    position: CopyPosition = NO_COPY


class Catalog(Protocol):
    """Which tables there are."""

    def databases(self) -> list[str]: ...

    def table(self, database: str, name: str) -> TableDefinition | None:
        """The table of that name or alias (``task`` for ``tasks``), without regard to case."""
        ...

    def tables(self, database: str) -> list[TableDefinition]: ...
