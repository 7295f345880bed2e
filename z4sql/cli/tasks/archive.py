"""``z4 archive``: periodically writes finished tasks to Parquet files for long-term analysis."""

from __future__ import annotations

import argparse
import asyncio
import math
import signal
import sys
import time
from collections import deque
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

from z4sql.cli.base.connection import order_endpoints, read_access
from z4sql.cli.base.errors import FAILED, OK, USAGE, CommandError, choose_exit_code
from z4sql.cli.base.output import format_count
from z4sql.cli.base.parser import parse_duration_argument
from z4sql.times import format_duration
from z4sql.urls import strip_credentials

if TYPE_CHECKING:
    from z4sql.archive.archiver import Archiver
    from z4sql.client.connection import ClusterConnection

_DEFAULT_INTERVAL: Final = timedelta(minutes=10)


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 archive`` to `parser`."""
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAMESPACE",
        help="namespaces to archive (default: all, including any created later)",
    )
    parser.add_argument(
        "--to",
        required=True,
        metavar="DIR|URL",
        help="destination directory or URL, such as s3://bucket/tasks",
    )
    parser.add_argument(
        "--every",
        type=parse_duration_argument,
        default=_DEFAULT_INTERVAL,
        metavar="DURATION",
        help="interval between archive runs (default: 10m)",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--once", action="store_true", help="archive the tasks that have finished, then exit")
    mode.add_argument(
        "--disable",
        action="store_true",
        help="stop archiving the namespaces, so that retention deletes their finished tasks again",
    )


def run(options: argparse.Namespace) -> int:
    """Run ``z4 archive`` and return its exit code.

    By default it runs until it receives a signal. The next run archives any remaining tasks.
    """
    from z4sql.archive.archiver import ArchiveError
    from z4sql.client import Z4Error

    try:
        return asyncio.run(_run(options))
    except CommandError as problem:
        print(f"z4 archive: {problem}", file=sys.stderr)
        return problem.code
    except Z4Error as problem:
        print(f"z4 archive: {problem}", file=sys.stderr)
        return choose_exit_code(problem)
    except (ArchiveError, OSError) as problem:
        print(f"z4 archive: {problem}", file=sys.stderr)
        return FAILED


async def _run(options: argparse.Namespace) -> int:
    """Stop archiving, archive once or archive periodically, as `options` specify. Return the exit code.

    Raises:
        CommandError: If an option is invalid or no endpoint is usable.
        ArchiveError: If the destination cannot be used.
        Z4Error: If a call to the cluster fails.
        OSError: If a file operation fails.
    """
    from z4sql.archive.archiver import Archiver, Destination
    from z4sql.client.connection import ClusterConnection

    if not options.every:
        raise CommandError("--every: must be greater than 0, such as 10m", USAGE)
    destination = Destination(options.to)
    connection = ClusterConnection(await asyncio.to_thread(order_endpoints, options), read_access(options))
    try:
        archiver = Archiver(connection, destination)
        if options.disable:
            for namespace in options.names or await archiver.namespaces():
                if await archiver.end(namespace):
                    print(f"stopped archiving {namespace!r}", flush=True)
            return OK
        if options.once:
            return await _archive(options, archiver, asyncio.Event())
        await _archive_periodically(options, connection)
    finally:
        await connection.close()
    return OK


async def _archive(options: argparse.Namespace, archiver: Archiver, stopping: asyncio.Event) -> int:
    """Archive the finished tasks of each namespace, in round-robin order.

    A namespace that fails is reported and skipped. If the next periodic run becomes due first, the remaining
    tasks are left for that run.

    Returns:
        The exit code of the first failure, or 0 if there was none.

    Raises:
        Z4Error: The namespaces cannot be listed.
    """
    from z4sql.client import NotFound, Z4Error

    code = OK
    next_round_s = math.inf if options.once else time.monotonic() + options.every.total_seconds()
    waiting = deque(options.names or await archiver.namespaces())
    while waiting and not stopping.is_set():
        namespace = waiting.popleft()
        try:
            if not await archiver.archive(namespace, _on_file_written) and time.monotonic() < next_round_s:
                waiting.append(namespace)
        except Exception as problem:
            # A tenant controls its tasks and its archive record, so no error may end the round.
            if isinstance(problem, NotFound) and not options.names:
                continue  # The namespace was deleted after it was listed.
            print(f"z4 archive: namespace {namespace!r}: {problem}", file=sys.stderr, flush=True)
            code = code or (choose_exit_code(problem) if isinstance(problem, Z4Error) else FAILED)
    return code


async def _archive_periodically(options: argparse.Namespace, connection: ClusterConnection) -> None:
    """Archive finished tasks periodically until the process receives SIGTERM or SIGINT.

    Each run reloads the object store's credentials and retries the namespaces that failed.
    """
    from z4sql.archive.archiver import ArchiveError, Archiver, Destination
    from z4sql.client import Z4Error

    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    location = strip_credentials(options.to)
    print(
        f"z4 archive: archiving to {location} every {format_duration(options.every)}",
        file=sys.stderr,
        flush=True,
    )
    while not stopping.is_set():
        next_round_s = asyncio.get_running_loop().time() + options.every.total_seconds()
        try:
            await _archive(options, Archiver(connection, Destination(options.to)), stopping)
        except (ArchiveError, Z4Error) as problem:
            print(f"z4 archive: {problem}; retrying in the next run", file=sys.stderr, flush=True)
        try:
            async with asyncio.timeout_at(next_round_s):
                await stopping.wait()
        except TimeoutError:
            pass


def _on_file_written(file: str, tasks: int) -> None:
    print(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {format_count(tasks, 'task')} in {file}", flush=True)
