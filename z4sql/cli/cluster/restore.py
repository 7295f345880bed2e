"""``z4 restore`` and ``z4 reset``: replace the data of a stopped peer."""

from __future__ import annotations

import argparse
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from z4sql.cli.base.errors import INTERRUPTED, USAGE, CommandError
from z4sql.cli.base.output import confirm
from z4sql.cli.cluster.backup import get_input_path
from z4sql.times import format_count

if TYPE_CHECKING:
    from z4sql.server.backup.directories import DataDirectories


def add_restore_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 restore`` to `parser`."""
    parser.add_argument("file", metavar="FILE", help="backup file from `z4t backup`, or - for stdin")
    parser.add_argument(
        "--paused", action="store_true", help="pause all namespaces, so that no task is delivered"
    )
    parser.add_argument(
        "--replace",
        action="store_true",
        help="set the peer's data aside first (default: require empty directories)",
    )
    _add_directory_flags(parser)


def add_reset_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 reset`` to `parser`."""
    parser.add_argument(
        "--undo",
        metavar="NAME",
        type=_parse_copy_name,
        help="earlier data to put back after setting the current data aside (default: leave the peer empty)",
    )
    parser.add_argument(
        "--if-exists", action="store_true", help="with --undo, keep the current data if NAME does not exist"
    )
    _add_directory_flags(parser)


def _add_directory_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--yes", action="store_true", help="skip the confirmation prompt")
    parser.add_argument(
        "--keep-as",
        metavar="NAME",
        type=_parse_copy_name,
        help="name for the data that is set aside; it also allows directories that no peer has used "
        "(default: before-TIME)",
    )
    parser.add_argument(
        "--config",
        metavar="FILE",
        type=Path,
        help="TOML or .env file that sets the data directories (default: none)",
    )
    for name, summary in (("db", "the task store"), ("peer", "the replicated log")):
        parser.add_argument(
            f"--{name}-data-dir",
            metavar="DIR",
            help=f"directory of {summary} (default: as for z4 server) [Z4_{name.upper()}_DATA_DIR]",
        )


def _parse_copy_name(text: str) -> str:
    from z4sql.server.backup.directories import is_copy_name

    if not is_copy_name(text):
        raise argparse.ArgumentTypeError(f"invalid name {text!r} (example: before-20270105-001410)")
    return text


def restore(options: argparse.Namespace) -> None:
    """Run ``z4 restore``, which fills a peer's data directories from a backup."""
    if options.replace:
        _replace(options)
        return
    if options.keep_as:
        options.parser.error("--keep-as needs --replace")

    with _open_directories(options) as directories:
        state_dir = directories.state_dir
        log_dir = directories.log_dir
        summary = _unpack(options, state_dir, log_dir)
    print(f"restored {summary}")
    print(
        f"start `z4 server` with {state_dir} and {log_dir} and any peer ID to form a new cluster that other "
        "peers can join"
    )


def _replace(options: argparse.Namespace) -> None:
    from z4sql.server.backup.directories import UNPACKED

    with _open_directories(options) as directories:
        _check_directories(options, directories)
        with directories.lock(), directories.unpack() as (state_dir, log_dir):
            # The chart's z4-admin concludes from this line that the data may have been moved.
            print(f"unpacked {_unpack(options, state_dir, log_dir)}", flush=True)
            _confirm_replacement(options, directories, "put this backup in its place")
            directories.replace(UNPACKED, options.keep_as)

    print("restored the backup. Stop each other peer and run `z4 reset` there. Then start all peers")
    _print_copies(directories)


def _unpack(options: argparse.Namespace, state_dir: Path, log_dir: Path) -> str:
    """Restore the backup into empty directories, and return its description."""
    from z4sql.server.backup.restore import restore as restore_backup

    file = get_input_path(options.file)
    now_us = time.time_ns() // 1000
    restored = restore_backup(file, state_dir, log_dir, wall_us=now_us, paused=options.paused)

    verb = "is" if restored.due == 1 else "are"
    due = f"{format_count(restored.due, 'task')} {verb} due"
    if restored.due and options.paused:
        due += ", but all namespaces are paused"
    elif restored.paused_due:
        due += f", including {restored.paused_due} in paused namespaces"
    elif restored.due:
        due += " and will be delivered immediately"

    info = restored.info
    return f"cluster {info.cluster_id} at log index {info.applied_index}, taken at {info.taken_at}: {due}"


def reset(options: argparse.Namespace) -> None:
    """Run ``z4 reset``, which sets the data of a stopped peer aside, or puts such data back."""
    if options.undo:
        _undo(options, options.undo)
        return
    if options.if_exists:
        options.parser.error("--if-exists needs --undo")

    with _open_directories(options) as directories:
        _check_directories(options, directories)
        with directories.lock():
            _confirm_replacement(options, directories, "leave the peer empty")
            directories.replace(keep_as=options.keep_as)

    print("this peer is empty. When it starts, it joins a cluster that has data, and never forms one")
    _print_copies(directories)


def _undo(options: argparse.Namespace, name: str) -> None:
    if options.keep_as == name:
        options.parser.error("--keep-as and --undo need different names")

    with _open_directories(options) as directories:
        # An unfinished command is an error even then, because the peer could not start.
        if options.if_exists and not directories.has_copy(name) and not directories.is_unfinished():
            print(f"{directories.state_dir} has no {name}; nothing was changed")
            return

        _check_directories(options, directories)
        with directories.lock():
            if not directories.has_copy(name):
                found = ", ".join(directories.list_copies()) or "none"
                raise CommandError(
                    f"{directories.state_dir} has no {name} (found: {found}); nothing was changed. The name "
                    "no longer exists once its data is back in place"
                )
            _confirm_replacement(options, directories, f"put {name} back")
            directories.replace(name, options.keep_as)

    if directories.has_data():
        print(f"{name} is back in place. Start the peer")
    else:
        print(f"{name} had no data, so this peer is empty")
    _print_copies(directories)


@contextmanager
def _open_directories(options: argparse.Namespace) -> Iterator[DataDirectories]:
    """Yield the data directories that the settings name, and convert the errors of the block."""
    from z4sql.server import config
    from z4sql.server.backup.directories import DataDirectories
    from z4sql.server.backup.format import InvalidBackup
    from z4sql.server.backup.restore import RecoveryError, preserve_ownership

    try:
        state_dir, log_dir = config.data_directories(vars(options), os.environ)
    except config.ConfigError as problem:
        raise CommandError(str(problem), USAGE) from None

    directories = DataDirectories(state_dir, log_dir)
    try:
        with preserve_ownership(state_dir, log_dir):
            yield directories
    except KeyboardInterrupt:
        raise CommandError(f"interrupted; {_describe_failure(directories)}", INTERRUPTED) from None
    except InvalidBackup as problem:
        raise CommandError(f"{options.file} {problem}; {_describe_failure(directories)}") from None
    except OSError as problem:
        path = problem.filename or state_dir
        raise CommandError(f"{path}: {problem.strerror}; {_describe_failure(directories)}") from None
    except RecoveryError as problem:
        raise CommandError(str(problem)) from None


def _describe_failure(directories: DataDirectories) -> str:
    """Describe the state in which a failed command has left the directories."""
    if directories.is_unfinished():
        return "no data was deleted, but the peer cannot start until you repeat this command"
    if directories.has_moved_files:
        return (
            "all data has been moved, and none was deleted. If the peer does not start, repeat this command"
        )
    return "nothing was changed"


def _check_directories(options: argparse.Namespace, directories: DataDirectories) -> None:
    """Reject directories that no peer has used, because the settings are then probably not the peer's."""
    state_dir = directories.state_dir
    log_dir = directories.log_dir
    if directories.are_swapped():
        raise CommandError(
            f"{log_dir} holds a task store instead of a log. Check that Z4_DB_DATA_DIR and Z4_PEER_DATA_DIR "
            "are not swapped"
        )

    if options.keep_as:
        # A script runs the command on every volume, including those that are still empty.
        directories.create()
        return

    if not (directories.has_data() or directories.was_reset() or directories.is_unfinished()):
        raise CommandError(
            f"found no peer's data in {state_dir} and {log_dir}. Pass the peer's directories with "
            "--db-data-dir and --peer-data-dir, or with a --config file that sets both. A new peer needs "
            "neither a reset nor --replace"
        )

    for directory in (state_dir, log_dir):
        if not directory.is_dir():
            raise CommandError(
                f"{directory} does not exist. Check the settings and the mounts. If its disk is lost, create "
                "it empty, with the peer's user as its owner"
            )


def _confirm_replacement(options: argparse.Namespace, directories: DataDirectories, action: str) -> None:
    """Ask before any data is set aside. The data of an unfinished command has already been confirmed."""
    if directories.is_unfinished() or not directories.has_data():
        return

    for directory in directories.list_empty():
        print(f"{directory} has no data. If its disk is not mounted, do not continue", flush=True)
    where = f"{directories.state_dir} and {directories.log_dir} on {socket.gethostname()}"
    confirm(f"Set the data in {where} aside, and {action}?", yes=options.yes)


def _print_copies(directories: DataDirectories) -> None:
    for name in directories.list_copies():
        size_mb = directories.measure_state_bytes(name) / 1e6
        print(f"kept {name} ({size_mb:.1f} MB of tasks) in both directories: `z4 reset --undo {name}`")
