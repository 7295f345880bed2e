"""Entry point of the SQL process (``python -m z4sql.sql``), which a peer starts automatically."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from z4sql.runtime.tuning import ImportBlocker, pause_garbage_collection

# The block is permanent because pyarrow imports pandas only when it creates its first array.
sys.meta_path.insert(0, ImportBlocker("pandas", "rich"))
with pause_garbage_collection():
    from z4sql.access.tls import TlsFiles
    from z4sql.sql.process import ProcessOptions, run
    from z4sql.sql.supervisor import ARCHIVE_VARIABLE


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line and serve SQL until SIGTERM, SIGINT or the end of standard input.

    Returns:
        The exit code: 0 after a normal shutdown, or 1 if a listening socket could not be opened.
    """
    parser = argparse.ArgumentParser(prog="python -m z4sql.sql", description=__doc__)
    parser.add_argument(
        "--feed",
        type=Path,
        required=True,
        metavar="SOCKET",
        help="Unix socket of the peer's change feed (required)",
    )
    parser.add_argument(
        "--json",
        dest="json_socket",
        type=Path,
        metavar="SOCKET",
        help="Unix socket for queries in JSON format (default: disabled)",
    )
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on (default: %(default)s)")
    parser.add_argument(
        "--port", type=int, default=3306, help="MySQL port, or 0 for any free port (default: %(default)s)"
    )
    parser.add_argument(
        "--memory-limit-mb",
        type=int,
        default=512,
        help="memory limit in MiB, shared by all running queries (default: %(default)s)",
    )
    parser.add_argument(
        "--max-queries",
        type=int,
        default=8,
        help="maximum number of concurrent queries (default: %(default)s)",
    )
    parser.add_argument(
        "--idle-seconds",
        type=int,
        default=0,
        help="time without queries after which the replica becomes idle, or 0 for never (default: 0)",
    )
    parser.add_argument(
        "--preview-rows",
        type=int,
        default=0,
        help="maximum number of rows that a query without a WHERE clause may request from the tasks table "
        "with LIMIT (default: 0)",
    )
    parser.add_argument("--debug", action="store_true", help="log at debug level")
    parser.add_argument(
        "--access-file",
        type=Path,
        metavar="FILE",
        help="file of users and roles (default: authentication is disabled)",
    )
    for part in ("cert", "key", "ca"):
        parser.add_argument(
            f"--tls-{part}",
            type=Path,
            metavar="FILE",
            help=f"TLS {part} file in PEM format (default: TLS is disabled)",
        )
    parser.add_argument("--tls-required", action="store_true", help="reject logins without TLS")
    parser.add_argument(
        "--tls-required-remotely", action="store_true", help="reject logins without TLS, except from loopback"
    )
    parser.add_argument(
        "--report",
        dest="reporting",
        action="store_true",
        help="report query and connection counts on standard output",
    )
    options = vars(parser.parse_args(arguments))
    tls = [options.pop(f"tls_{part}") for part in ("cert", "key", "ca")]
    if any(tls) and not all(tls):
        parser.error("--tls-cert, --tls-key and --tls-ca must be specified together")
    options["archive_location"] = os.environ.get(ARCHIVE_VARIABLE, "")
    return run(ProcessOptions(**options, tls=TlsFiles(*tls) if all(tls) else None))


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    # Everything is already closed. Skip interpreter shutdown, during which DuckDB's Python binding would
    # print a long report about its own types.
    os._exit(code)
