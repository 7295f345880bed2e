"""``z4 user add``: creates the users and credentials of an access file."""

import argparse
import getpass
import json
import os
import sys
from functools import partial
from pathlib import Path

from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.runtime.tuning import ImportBlocker
from z4sql.user_files import NOT_UTF_8

with ImportBlocker("rich"):
    from z4sql.access.users import (
        AccessFileError,
        UserRole,
        add_to_file,
        format_password_hashes,
        new_token,
        password_hashes,
        read_directory,
        token_hash,
    )


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 user add``."""
    parser.add_argument("user", help="name of the user")
    parser.add_argument(
        "--role",
        action="append",
        choices=[str(role) for role in UserRole],
        default=[],
        help="role to grant; repeatable (default: read for a new user)",
    )
    parser.add_argument(
        "--namespace",
        action="append",
        default=[],
        metavar="NAME",
        help="namespace or PREFIX* pattern that the user may access; repeatable (default: all)",
    )
    parser.add_argument(
        "--password",
        action="store_true",
        help="add a password for SQL clients and the console, read from the terminal or stdin",
    )
    parser.add_argument(
        "--token",
        action="store_true",
        help="generate a token for applications, z4t and the console, which is shown only once",
    )
    parser.add_argument(
        "--token-file",
        type=Path,
        metavar="FILE",
        help="new file to which a generated token is written instead, for Z4_TOKEN_FILE (default: none)",
    )
    parser.add_argument(
        "--file",
        type=Path,
        help="access file to create or update; existing credentials stay valid (default: print the entry)",
    )


def add_user(options: argparse.Namespace) -> None:
    """Print a [users.NAME] table or write it to ``--file``.

    A new token is written to ``--token-file``, or else to standard error.
    """
    name = options.user
    existing_file = None if options.file else _find_redirected_access_file(name)
    if existing_file:
        flag = "--password" if options.password else "--token"
        command = f"z4 user add {name} --file {existing_file} {flag}"
        raise CommandError(
            f"user {name} already exists in {existing_file}; to update it, run: {command}", USAGE
        )

    entry = _build_user_entry(options)
    token = ""
    if options.token or options.token_file:
        token = new_token()
        entry["tokens"] = [token_hash(token).hex()]

    if options.token_file:
        _create_token_file(options.token_file, token)

    if options.file:
        _update_access_file(options, entry)
    else:
        lines = [f"[users.{json.dumps(name)}]"]
        lines += [f"{key} = {json.dumps(value)}" for key, value in entry.items()]
        print("\n".join(lines))

    if token and not options.token_file:
        print(f"token for {name} (shown only once): {token}", file=sys.stderr)


def _build_user_entry(options: argparse.Namespace) -> dict[str, str | list[str]]:
    """Return the roles, namespaces and password hashes of the user's table. This reads the password."""
    entry: dict[str, str | list[str]] = {}
    if options.role:
        entry["roles"] = options.role
    elif not options.file:
        # With --file, `add_to_file` sets the default, so that an existing user keeps its roles.
        entry["roles"] = [str(UserRole.READ)]

    if options.namespace:
        entry["namespaces"] = options.namespace

    if options.password:
        password = _read_password()
        try:
            entry["passwords"] = [format_password_hashes(password_hashes(password))]
        except ValueError as problem:
            raise CommandError(str(problem), USAGE) from None
    return entry


def _read_password() -> str:
    """Prompt for a password, or read the first line of standard input. Spaces are part of the password."""
    if sys.stdin.isatty():
        return getpass.getpass()

    problem = CommandError(f"cannot read the password from stdin: {NOT_UTF_8}", USAGE)
    try:
        line = sys.stdin.buffer.readline().decode("utf-8-sig")
    except UnicodeDecodeError:
        raise problem from None

    # No client can send a password with this character, of which UTF-16 has many.
    if "\0" in line:
        raise problem
    return line.removesuffix("\n").removesuffix("\r")


def _create_token_file(path: Path, token: str) -> None:
    """Write `token` to a new file that only its owner can read."""
    try:
        # Clients would reload a replaced file before the peers accept its token.
        with open(path, "x", opener=partial(os.open, mode=0o600)) as file:
            print(token, file=file)
    except OSError as problem:
        raise CommandError(f"cannot create --token-file: {problem}; nothing was changed") from None


def _update_access_file(options: argparse.Namespace, entry: dict[str, str | list[str]]) -> None:
    """Add `entry` to ``--file``. If that fails, delete the token file that this command created."""
    is_new_file = not os.path.exists(options.file)
    try:
        is_new = add_to_file(options.file, options.user, entry)
    except AccessFileError as problem:
        if options.token_file:
            options.token_file.unlink()
        raise CommandError(f"{problem}; nothing was changed") from None

    if is_new_file:
        advice = "Copy this file to every peer, because they all need the same token"
        print(f"created {options.file} with a new peer_token. {advice}", file=sys.stderr)
    if is_new and not options.role:
        where = " and ".join(options.namespace) or "all namespaces"
        print(f"added user {options.user} to {options.file} with read permission on {where}", file=sys.stderr)


def _find_redirected_access_file(name: str) -> str:
    """Return the path of the file that stdout is redirected to, if that file already defines user `name`.

    Otherwise, return an empty string. Appending a second table for the same user would make the access file
    invalid.
    """
    try:
        file = Path(f"/proc/self/fd/{sys.stdout.fileno()}")
        if file.is_file() and name in read_directory(file).users:
            return str(file.readlink())
    except OSError, AccessFileError:
        return ""
    return ""
