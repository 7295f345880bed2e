"""Implements ``z4 archive``, which periodically copies finished tasks to an archive.

With ``--erase``, the command removes tasks from the archive instead.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import signal
import sys
import time
from collections import deque
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from z4sql.cli.base.connection import order_endpoints, read_access
from z4sql.cli.base.errors import FAILED, OK, USAGE, CommandError, choose_exit_code
from z4sql.cli.base.parser import parse_duration_argument
from z4sql.cli.base.terminal import escaped_output
from z4sql.client.access import change_reason
from z4sql.client.errors import NotFound, Z4Error
from z4sql.times import format_count, format_duration
from z4sql.urls import Redactor, strip_credentials

if TYPE_CHECKING:
    from z4sql.archive.archiver import Archiver
    from z4sql.archive.delta import DeltaDestination
    from z4sql.archive.destination import Destination
    from z4sql.client.connections.grpc_connection import GrpcConnection
    from z4sql.proto import z4_pb2 as pb

_NO_MATCH_WARNING: Final = """\
WARNING: NO ROWS MATCH THE CONDITION, SO NOTHING WAS ERASED.
If you expected matches, check the condition. Comparisons are case-sensitive, and arguments are not metadata.
Payloads that are not JSON have no arguments. For those, use: --erase "contains(payload::varchar, 'VALUE')"
To match any argument or metadata value in any case, use: --erase "LOWER('VALUE') MEMBER OF (keywords)\""""
_DEFAULT_INTERVAL: Final = timedelta(minutes=10)


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 archive`` to `parser`."""
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAMESPACE",
        help="namespaces or PREFIX* patterns to archive (default: all, including any created later)",
    )
    parser.add_argument(
        "--to",
        required=True,
        metavar="DIR|URL",
        help="destination directory or URL, such as s3://bucket/tasks",
    )
    parser.add_argument(
        "--format",
        choices=("parquet", "delta"),
        help="archive format: plain Parquet files or a Delta Lake table (default: the format of the existing "
        "archive, or parquet for a new one)",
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
        help="stop archiving the namespaces to the --to location, so that retention deletes their finished "
        "tasks again",
    )
    mode.add_argument(
        "--erase",
        metavar="CONDITION",
        help="permanently remove the archived tasks that match this SQL condition, then exit. The archive "
        "must be a Delta Lake table (default: none)",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="with --erase, count the matching rows without removing them"
    )


@escaped_output()
def run(options: argparse.Namespace) -> int:
    """Run ``z4 archive`` and return its exit code.

    By default it runs until it receives a signal. The next run archives any remaining tasks.
    """
    from z4sql.archive.destination import ArchiveError

    try:
        with change_reason(options.reason):
            if options.erase is not None:
                return _erase(options)
            return asyncio.run(_run(options))
    except (ArchiveError, OSError) as problem:
        raise CommandError(str(problem)) from None


def _open_destination(location: str, format_name: str | None) -> Destination:
    """Open the archive at `location`. If `format_name` is None, detect the format.

    Raises:
        CommandError: If `format_name` is ``parquet`` but the archive is a Delta Lake table, or if the
            deltalake package is needed but not installed.
        ArchiveError: If the location is invalid.
        OSError: If the location cannot be read.
    """
    from z4sql.archive.destination import Destination

    plain = Destination(location)
    if format_name != "delta" and not plain.is_delta_table():
        return plain
    if format_name == "parquet":
        raise CommandError(f"--format: {plain.location} is a Delta Lake table; use --format delta", USAGE)

    try:
        from z4sql.archive.delta import DeltaDestination
    except ModuleNotFoundError:
        raise CommandError(
            "a Delta Lake archive requires the deltalake package; run pip install '.[delta]' in z4's source "
            "directory",
            USAGE,
        ) from None
    return DeltaDestination(location)


def _erase(options: argparse.Namespace) -> int:
    """Erase the archived rows that match the ``--erase`` condition, and return the exit code.

    The number of matching rows is printed. With ``--dry-run``, the rows are counted but not erased.

    Raises:
        CommandError: If the archive is not a Delta Lake table, or has no rows in a listed namespace.
        ArchiveError: If the condition is invalid or the erasure is incomplete.
        OSError: If a file operation fails.
    """
    from z4sql.archive.reader import ArchiveReader

    destination = _open_destination(options.to, options.format)
    if not destination.is_delta_table():
        raise CommandError(
            f"--erase: no Delta Lake table found at {destination.location}; rows can be erased only from an "
            "archive that was written with --format delta",
            USAGE,
        )

    # This needs the optional package deltalake, whose absence `_open_destination` has reported.
    from z4sql.sql.archive_conditions import RowCondition

    condition = RowCondition(options.erase)
    unknown_names = set(options.names)
    if unknown_names:
        for archived_names in ArchiveReader(options.to).list_namespaces():
            unknown_names -= archived_names

    # Erase even if a namespace is unknown, because an interrupted erasure may have removed its last rows from
    # the table without deleting their files.
    table = cast("DeltaDestination", destination)
    rows = table.erase(condition.filter, options.names, dry_run=options.dry_run)

    verb = "would erase" if options.dry_run else "erased"
    print(f"{verb} {format_count(rows, 'row')}")
    if not rows:
        print(_NO_MATCH_WARNING, file=sys.stderr)
    if unknown_names:
        raise CommandError(
            f"namespace {min(unknown_names)!r} not found in the archive. Use exact names, not patterns, or "
            "omit the names to search all namespaces"
        )
    return OK


async def _run(options: argparse.Namespace) -> int:
    """Stop archiving, archive once or archive periodically, as `options` specify. Return the exit code.

    Raises:
        CommandError: If an option is invalid or no endpoint is usable.
        ArchiveError: If the destination cannot be used.
        Z4Error: If a call to the cluster fails.
        OSError: If a file operation fails.
    """
    from z4sql.archive.archiver import Archiver
    from z4sql.client.connections.grpc_connection import GrpcConnection

    if not options.every:
        raise CommandError("--every: must be greater than 0, such as 10m", USAGE)
    if options.dry_run:
        raise CommandError("--dry-run: requires --erase", USAGE)

    endpoints = await asyncio.to_thread(order_endpoints, options)
    connection = GrpcConnection(endpoints, read_access(options))
    try:
        if options.disable:
            return await _disable(options, connection)

        # An archiver that keeps running opens the destination too, so that a mistake ends it immediately.
        archiver = Archiver(connection, _open_destination(options.to, options.format))
        if options.once:
            return await _archive(options, archiver, asyncio.Event())
        await _archive_periodically(options, connection)
    finally:
        await connection.close()
    return OK


async def _disable(options: argparse.Namespace, connection: GrpcConnection) -> int:
    """Stop archiving the named namespaces, or all namespaces if there are none, and return the exit code.

    A namespace that is archived to another location is skipped. This is a failure if the namespace is named,
    or if no other namespace was stopped.
    """
    from z4sql.archive.destination import ArchiveError, to_url
    from z4sql.archive.records import ArchiveRecords

    records = ArchiveRecords(connection)
    location = strip_credentials(to_url(options.to))
    has_stopped = False
    has_skipped = False
    for namespace in await records.namespaces(options.names):
        try:
            if await records.end(namespace, location, partial(_try_to_publish, options)):
                has_stopped = True
                print(f"stopped archiving {namespace!r}", flush=True)
            elif namespace in options.names:
                print(f"z4 archive: {namespace!r} is not archived", file=sys.stderr, flush=True)
        except ArchiveError as problem:
            has_skipped = True
            print(f"z4 archive: {problem}", file=sys.stderr, flush=True)

    if has_skipped and (options.names or not has_stopped):
        return FAILED
    return OK


def _try_to_publish(options: argparse.Namespace, archive: pb.Archive) -> None:
    """Publish the last file of an archive that is being stopped, or print a warning that names the file."""
    try:
        _open_destination(options.to, options.format).publish(archive)
    except Exception as problem:
        # The failure of the store may be the reason for stopping, so no error may prevent that.
        cause = Redactor([options.to]).redact(str(problem))
        print(
            f"z4 archive: warning: cannot publish {archive.file} in {archive.location}: {cause}\n"
            "This file may hold the only copy of its tasks. Queries ignore it, and archiving to this "
            "location again deletes it, so copy it first. A Delta Lake table has it in the folder _staging.",
            file=sys.stderr,
            flush=True,
        )


async def _archive(options: argparse.Namespace, archiver: Archiver, stopping: asyncio.Event) -> int:
    """Perform one archive run: archive the finished tasks of each namespace, and then compact the archive.

    The namespaces are processed in round-robin order. If archiving a namespace fails, the error is printed
    and the run continues with the other namespaces. If this run is still in progress when the next one is
    due, it visits each remaining namespace at most once more and leaves any further tasks for the next run.

    Returns:
        The exit code of the first failure, or 0 if there was none.

    Raises:
        Z4Error: If the namespaces cannot be listed.
        ArchiveError: If compaction fails.
    """
    exit_code = OK
    next_run_s = math.inf if options.once else time.monotonic() + options.every.total_seconds()

    # This precedes the listing, so that each namespace is either listed or inherits the archive.
    for pattern in await archiver.find_patterns(options.names):
        try:
            await archiver.reserve(pattern)
        except Exception as problem:
            exit_code = _report_failure(pattern, problem, exit_code)

    waiting = deque(await archiver.namespaces(options.names))
    while waiting and not stopping.is_set():
        namespace = waiting.popleft()
        try:
            # Each call works for one time slice, so that a large namespace cannot starve the others.
            is_complete = await archiver.archive(namespace, _on_file_written)
            if not is_complete and time.monotonic() < next_run_s:
                waiting.append(namespace)
        except Exception as problem:
            # A tenant controls its tasks and its archive record, so no error may end the run.
            if isinstance(problem, NotFound) and namespace not in options.names:
                continue  # The namespace was deleted after it was listed.
            exit_code = _report_failure(namespace, problem, exit_code)

    if not stopping.is_set():
        compacted_days = await asyncio.to_thread(archiver.destination.compact)
        for day in compacted_days:
            _report(f"compacted the archive files for {day}")
    return exit_code


def _report_failure(namespace: str, problem: Exception, exit_code: int) -> int:
    """Print the error of one namespace, and return the exit code of the run's first failure."""
    print(f"z4 archive: namespace {namespace!r}: {problem}", file=sys.stderr, flush=True)
    return choose_exit_code(problem) if exit_code == OK else exit_code


async def _archive_periodically(options: argparse.Namespace, connection: GrpcConnection) -> None:
    """Archive finished tasks periodically until the process receives SIGTERM or SIGINT.

    Each run reloads the object store's credentials and retries the namespaces that failed.
    """
    from z4sql.archive.archiver import Archiver
    from z4sql.archive.destination import ArchiveError

    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)

    location = strip_credentials(options.to)
    print(
        f"z4 archive: archiving to {location} every {format_duration(options.every)}",
        file=sys.stderr,
        flush=True,
    )

    while not stopping.is_set():
        next_run_s = loop.time() + options.every.total_seconds()
        try:
            destination = _open_destination(options.to, options.format)
            await _archive(options, Archiver(connection, destination), stopping)
        except (ArchiveError, OSError, Z4Error) as problem:
            print(f"z4 archive: {problem}; retrying in the next run", file=sys.stderr, flush=True)

        # Sleep until the next run is due or a signal arrives.
        try:
            async with asyncio.timeout_at(next_run_s):
                await stopping.wait()
        except TimeoutError:
            pass


def _on_file_written(file: str, tasks: int) -> None:
    _report(f"{format_count(tasks, 'task')} in {file}")


def _report(event: str) -> None:
    print(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {event}", flush=True)
