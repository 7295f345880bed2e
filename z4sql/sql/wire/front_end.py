"""The interface through which the wire protocol runs statements."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from z4sql.sql.executor.result import Result
from z4sql.sql.statements.prepared import Parameter, Prepared
from z4sql.sql.statements.session import SessionView
from z4sql.sql.values.types import ResultColumn


class FrontEnd(Protocol):
    """The interface through which the wire protocol manages sessions and executes statements.

    Canceling the task that awaits `execute` cancels the query.
    """

    def open_session(
        self, connection_id: int, user: str, host: str, database: str | None, attributes: dict[str, str]
    ) -> SessionView:
        """Create the session for a new connection.

        Raises:
            UnknownDatabase: If `database` does not exist (1049).
        """
        ...

    def reset_session(self, session: SessionView) -> None: ...

    def close_session(self, session: SessionView) -> None: ...

    def use_database(self, session: SessionView, name: str) -> None: ...

    async def execute(self, session: SessionView, sql: str) -> Result: ...

    async def prepare(self, session: SessionView, sql: str) -> Prepared: ...

    async def execute_prepared(
        self, session: SessionView, statement: Prepared, parameters: Sequence[Parameter]
    ) -> Result: ...

    def field_list(self, session: SessionView, table: str) -> tuple[ResultColumn, ...]: ...

    def statistics(self, session: SessionView) -> str: ...
