"""The view of the server's connections that SHOW PROCESSLIST and KILL need."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol


@dataclass(slots=True, frozen=True)
class ConnectionInfo:
    """One row of SHOW PROCESSLIST. `info` is the running statement's text, or None if there is none."""

    connection_id: int
    user: str
    host: str
    database: str | None
    command: str
    time_s: float
    info: str | None

    @property
    def state(self) -> str:
        return "" if self.info is None else "executing"


class ProcessList(Protocol):
    """The server's connections. `z4sql.mysql.wire.connections.ConnectionRegistry` implements it."""

    def list(self) -> list[ConnectionInfo]: ...

    def kill(self, connection_id: int, *, query_only: bool, by_user: str | None) -> None: ...
