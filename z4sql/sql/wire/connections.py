"""The connections of this server, for SHOW PROCESSLIST and KILL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from z4sql.sql.errors import mysql_error
from z4sql.sql.statements.process_list import ConnectionInfo

_ID_MAX = 0xFFFFFFFF


class Listed(Protocol):
    """What SHOW PROCESSLIST and KILL need: a connection, or a query that came without one, over HTTP."""

    connection_id: int

    @property
    def user(self) -> str | None:
        """None before the login is complete."""
        ...

    def describe(self) -> ConnectionInfo: ...

    def kill(self, *, query_only: bool) -> None: ...


class LiveConnection(Listed, Protocol):
    """What the registry needs of a connection."""

    def begin_shutdown(self) -> None: ...

    def end_command(self) -> None: ...

    def abort(self) -> None: ...


class ConnectionRegistry:
    """All connections by id, from their acceptance on. Made first, given to front end and server alike.

    Queries that came over HTTP are listed with them, and count for no limit of connections.
    """

    def __init__(self) -> None:
        self._live: dict[int, LiveConnection] = {}
        self._queries: dict[int, Listed] = {}
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._live)

    def __iter__(self) -> Iterator[LiveConnection]:
        return iter(tuple(self._live.values()))

    def new_id(self) -> int:
        """An id that no live connection has; never 0."""
        while True:
            self._last_id = self._last_id % _ID_MAX + 1
            if self._last_id not in self._live and self._last_id not in self._queries:
                return self._last_id

    def add(self, connection: LiveConnection) -> None:
        self._live[connection.connection_id] = connection

    def remove(self, connection: LiveConnection) -> None:
        self._live.pop(connection.connection_id, None)

    @contextmanager
    def listed(self, query: Listed) -> Iterator[None]:
        """List a query while it runs."""
        self._queries[query.connection_id] = query
        try:
            yield
        finally:
            del self._queries[query.connection_id]

    def count_of(self, user: str) -> int:
        return sum(connection.user == user for connection in self._live.values())

    def list(self) -> list[ConnectionInfo]:
        """Logged-in connections, by id. Whom to show which is the caller's rule."""
        known = (one for one in (*self._live.values(), *self._queries.values()) if one.user is not None)
        return [connection.describe() for connection in sorted(known, key=lambda c: c.connection_id)]

    def kill(self, connection_id: int, *, query_only: bool, by_user: str | None) -> None:
        """End a statement or a connection; ``by_user`` None: an administrator, who may end anyone's.

        :raises SqlError: there is none (1094), or another user's (1095)
        """
        connection = self._live.get(connection_id) or self._queries.get(connection_id)
        if connection is None or connection.user is None:
            raise mysql_error(1094, connection_id)
        if by_user is not None and connection.user != by_user:
            raise mysql_error(1095, connection_id)
        connection.kill(query_only=query_only)
