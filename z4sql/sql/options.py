"""The options that a peer passes to its SQL process."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Self

from z4sql.access.tls import TlsFiles
from z4sql.mysql.defaults import DEFAULT_MAX_SCANNED_ROWS, DEFAULT_TIMEOUT_MS
from z4sql.runtime.budget import MAX_DEFAULT_BUDGET_BYTES, MAX_DEFAULT_QUERY_BYTES, CacheSizes

OPTIONS_VARIABLE: Final = "Z4_SQL_PROCESS_OPTIONS"
"""The environment variable that holds the encoded `ProcessOptions`.

They may contain credentials, so they are not passed on the command line, which other users can read.
"""
DEFAULT_RECENT_HOURS: Final = 24
MAX_TIMEOUT_MS: Final = 3_600_000
_DEFAULT_CACHES: Final = CacheSizes.of(MAX_DEFAULT_BUDGET_BYTES)


@dataclass(slots=True, frozen=True)
class ProcessOptions:
    """The options of the SQL process.

    Attributes:
        feed_socket: The Unix socket on which the peer serves its change feed.
        listener_fds: The inherited file descriptors of the sockets on which MySQL clients connect.
        memory_limit_mb: The engine's memory limit, shared by all running queries.
        idle_s: The time without queries after which replication from the peer is paused, or 0 for never.
        preview_rows: The largest LIMIT allowed in a query that reads tasks without a filter.
        recent_hours: How long a finished task stays in the recent views, or 0 for their defaults.
        archive_location: The directory or URL of the archive to serve as ``archived_tasks``, if any.
        tls_required: Whether to reject logins without TLS.
        tls_required_remotely: Whether to reject logins without TLS, except from loopback.
    """

    feed_socket: Path
    listener_fds: tuple[int, ...] = ()
    caches: CacheSizes = _DEFAULT_CACHES
    memory_limit_mb: int = MAX_DEFAULT_QUERY_BYTES // 1_000_000
    max_queries: int = 8
    idle_s: float = 0
    preview_rows: int = 0
    recent_hours: int = 0
    timeout_ms: int = DEFAULT_TIMEOUT_MS
    max_scanned_rows: int = DEFAULT_MAX_SCANNED_ROWS
    archive_location: str | None = None
    debug: bool = False
    access_file: Path | None = None
    tls: TlsFiles | None = None
    tls_required: bool = False
    tls_required_remotely: bool = False

    @property
    def json_socket(self) -> Path:
        """The Unix socket on which the process serves the queries that the peer receives over HTTP."""
        return self.feed_socket.with_name("queries")

    def encode(self) -> str:
        return json.dumps(asdict(self), default=str)

    @classmethod
    def decode(cls, text: str) -> Self:
        values = json.loads(text)

        # Restore the types that JSON does not have.
        values["feed_socket"] = Path(values["feed_socket"])
        values["listener_fds"] = tuple(values["listener_fds"])
        values["caches"] = CacheSizes(**values["caches"])
        if values["access_file"]:
            values["access_file"] = Path(values["access_file"])
        if values["tls"]:
            paths = {name: Path(path) for name, path in values["tls"].items() if path}
            values["tls"] = TlsFiles(**paths)

        return cls(**values)
