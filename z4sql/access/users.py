"""Who may do what: users with their roles and namespaces, from the access file.

::

    peer_token = "..."                      # the same on every peer; lets them pass calls on.
                                            # A list while it changes: the first is shown, all are accepted

    [users.grafana]
    roles = ["read"]                        # read, produce, consume, operate, admin
    namespaces = ["welcome_emails", "billing_*"]
    passwords = ["<64 hex>:<40 hex>"]       # as `z4 access` prints them
    tokens = ["<64 hex>"]
    connections_max = 20

The file is read again when it was replaced. Secrets are not in it, except for the peers' own: only hashes,
made by `z4 access`. Let only the peer read it.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import time
import tomllib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from hmac import compare_digest
from pathlib import Path
from typing import Final

import structlog


class UserRole(StrEnum):
    """What a user may do in the namespaces that are theirs."""

    READ = "read"
    """See tasks, namespaces and the cluster: over gRPC, and with SQL."""
    PRODUCE = "produce"
    """Create tasks, and change single ones."""
    CONSUME = "consume"
    """Take due tasks and settle them."""
    OPERATE = "operate"
    """All of the above; also change many tasks at once, pause, and set how namespaces deliver."""
    ADMIN = "admin"
    """Everything, in every namespace: members, backups, everybody's SQL connections."""


_COMPRISED_BY: Final[Mapping[UserRole, frozenset[UserRole]]] = {
    UserRole.READ: frozenset({UserRole.OPERATE, UserRole.ADMIN}),
    UserRole.PRODUCE: frozenset({UserRole.OPERATE, UserRole.ADMIN}),
    UserRole.CONSUME: frozenset({UserRole.OPERATE, UserRole.ADMIN}),
    UserRole.OPERATE: frozenset({UserRole.ADMIN}),
    UserRole.ADMIN: frozenset(),
}
"""The roles that may do what a role may, and more."""


@dataclass(slots=True, frozen=True)
class Grant:
    """Namespaces: exact names, and prefixes that end in ``*``; ``*`` alone is every namespace."""

    patterns: tuple[str, ...] = ("*",)

    @property
    def everything(self) -> bool:
        return "*" in self.patterns

    def allows(self, namespace: str) -> bool:
        return any(
            namespace.startswith(pattern[:-1]) if pattern.endswith("*") else namespace == pattern
            for pattern in self.patterns
        )


EVERYTHING = Grant()


@dataclass(slots=True, frozen=True)
class PasswordHashes:
    """SHA256(SHA256(password)) and SHA1(SHA1(password)): what MySQL's two login plugins need."""

    sha2: bytes = field(repr=False)
    native: bytes = field(repr=False)


@dataclass(slots=True, frozen=True)
class User:
    """``passwords`` open SQL and the console, ``token_hashes`` (SHA256 of a token) gRPC.

    There are several of each, so that they can change.
    """

    name: str
    roles: frozenset[UserRole]
    grant: Grant = EVERYTHING
    passwords: tuple[PasswordHashes, ...] = ()
    token_hashes: tuple[bytes, ...] = field(default=(), repr=False)
    connections_max: int = 0
    """SQL connections at once; 0: no limit of its own."""
    is_only_user: bool = False
    """True if the access file has no other user, in which case per-user shares do not apply."""

    def has(self, role: UserRole) -> bool:
        return role in self.roles or not self.roles.isdisjoint(_COMPRISED_BY[role])

    def may(self, role: UserRole, namespace: str) -> bool:
        """Whether ``role`` is theirs in ``namespace``."""
        return UserRole.ADMIN in self.roles or (self.has(role) and self.grant.allows(namespace))

    @property
    def restricted(self) -> bool:
        """Whether there are namespaces that are not theirs."""
        return UserRole.ADMIN not in self.roles and not self.grant.everything


_ANYONE = User("anyone", frozenset({UserRole.READ}))
_ROOT = User("root", frozenset({UserRole.ADMIN}))


def without_accounts(name: str) -> User:
    """Whoever logs in to SQL where no credentials are configured: ``root`` administers, others read."""
    return _ROOT if name == _ROOT.name else _ANYONE


@dataclass(slots=True, frozen=True)
class Directory:
    """Every user, and the secret that peers show each other when they pass calls on."""

    users: Mapping[str, User]
    peer_tokens: tuple[str, ...] = field(default=(), repr=False)
    """The first is shown, and each is accepted, so that it can change without a gap."""


_TOKEN_BYTES: Final = 32
TOKEN_PATTERN: Final = r"z4_[A-Za-z0-9_-]{43}"  # noqa: S105
"""Matches the tokens that `new_token` generates."""
_KEYS: Final = frozenset({"roles", "namespaces", "passwords", "tokens", "connections_max"})
_SECRETS: Final = ("passwords", "tokens")
"""Several at once are valid, so that they can change without a gap."""


class AccessFileError(Exception):
    """The file cannot be used; the message names it, the user and the key at fault."""


def password_hashes(password: str) -> PasswordHashes:
    """:raises ValueError: for an empty password, which would need no knowledge at all."""
    if not password:
        raise ValueError("a password must not be empty")
    raw = password.encode()
    return PasswordHashes(
        hashlib.sha256(hashlib.sha256(raw).digest()).digest(),
        hashlib.sha1(hashlib.sha1(raw).digest()).digest(),  # noqa: S324 - mysql_native_password is made of it
    )


def password_text(hashes: PasswordHashes) -> str:
    """As it stands in the file."""
    return f"{hashes.sha2.hex()}:{hashes.native.hex()}"


def new_token() -> str:
    """A secret of 256 random bits: guessing is hopeless, so one round of hashing is enough to store it."""
    return "z4_" + secrets.token_urlsafe(_TOKEN_BYTES)


def token_hash(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def read_directory(path: Path) -> Directory:
    """:raises AccessFileError:"""
    try:
        with path.open("rb") as file:
            content = tomllib.load(file)
    except OSError as problem:
        raise AccessFileError(f"{path}: {problem.strerror}") from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as problem:
        raise AccessFileError(f"{path}: {problem}") from None
    return _directory(path, content)


def add_to_file(path: Path, name: str, entry: Mapping[str, str | list[str]]) -> bool:
    """Write a user's keys into the file, which may be new: tokens and passwords are added to those it has.

    All else stays as it stands, comments too, and who may read it. Returns whether the user is new.

    :raises AccessFileError: nothing was changed.
    """
    # Slow to import, and not needed to read the file.
    import tomlkit

    former = None
    if path.exists():
        read_directory(path)
        document, former = tomlkit.parse(path.read_text()), path.stat()
    else:
        document = tomlkit.document()
    users = document.setdefault("users", tomlkit.table(is_super_table=True))
    is_new = name not in users
    user = users.setdefault(name, tomlkit.table())
    for key, value in entry.items():
        user[key] = [*user.get(key, []), *value] if key in _SECRETS else value
    user.setdefault("roles", [str(UserRole.READ)])
    fresh = path.with_name(path.name + ".new")
    try:
        fresh.touch(mode=0o600)
        fresh.write_text(tomlkit.dumps(document))
        if former is not None:
            os.chown(fresh, former.st_uid, former.st_gid)
            fresh.chmod(former.st_mode)
        read_directory(fresh)
        fresh.replace(path)
    except OSError as problem:
        raise AccessFileError(f"{path}: {problem.strerror}") from None
    finally:
        fresh.unlink(missing_ok=True)
    return is_new


def _directory(path: Path, content: Mapping[str, object]) -> Directory:
    unknown = set(content) - {"users", "peer_token"}
    if unknown:
        raise AccessFileError(f"{path}: unknown key {min(unknown)!r}; known: peer_token, users")
    told = content.get("peer_token", [])
    tokens = [told] if isinstance(told, str) else told
    if not isinstance(tokens, list) or not all(isinstance(one, str) for one in tokens):
        raise AccessFileError(f"{path}: peer_token: must be a text, or a list of texts")
    entries = content.get("users", {})
    if not isinstance(entries, dict):
        raise AccessFileError(f"{path}: users: must be a table of tables, [users.NAME]")
    users = {}
    for name, entry in entries.items():
        if not isinstance(entry, dict):
            raise AccessFileError(f"{path}: users.{name}: must be a table")
        try:
            users[name] = replace(_user(name, entry), is_only_user=len(entries) == 1)
        except ValueError as problem:
            raise AccessFileError(f"{path}: users.{name}.{problem}") from None
    return Directory(users, tuple(token for token in tokens if token))


def _user(name: str, entry: Mapping[str, object]) -> User:
    unknown = set(entry) - _KEYS
    if unknown:
        raise ValueError(f"{min(unknown)}: unknown key; known: {', '.join(sorted(_KEYS))}")
    roles = _texts(entry, "roles", [])
    for role in roles:
        if role not in set(UserRole):
            raise ValueError(f"roles: {role!r} is no role; known: {', '.join(UserRole)}")
    patterns = _texts(entry, "namespaces", ["*"])
    for pattern in patterns:
        if not pattern or "*" in pattern[:-1]:
            raise ValueError(f"namespaces: {pattern!r}: a star may only be the last character")
    connections_max = entry.get("connections_max", 0)
    if not isinstance(connections_max, int) or isinstance(connections_max, bool) or connections_max < 0:
        raise ValueError("connections_max: must be a number, 0 or more")
    return User(
        name,
        frozenset(UserRole(role) for role in roles),
        Grant(tuple(patterns)),
        tuple(_password(text) for text in _texts(entry, "passwords", [])),
        tuple(_hex("tokens", text, 32) for text in _texts(entry, "tokens", [])),
        connections_max,
    )


def _texts(entry: Mapping[str, object], key: str, default: list[str]) -> list[str]:
    value = entry.get(key, default)
    if not isinstance(value, list) or not all(isinstance(one, str) for one in value):
        raise ValueError(f"{key}: must be a list of texts")
    return value


def _password(text: str) -> PasswordHashes:
    sha2, colon, native = text.partition(":")
    if not colon:
        raise ValueError("passwords: each is two hashes with a colon between, as `z4 access` prints them")
    return PasswordHashes(_hex("passwords", sha2, 32), _hex("passwords", native, 20))


def _hex(key: str, text: str, size: int) -> bytes:
    try:
        value = bytes.fromhex(text)
    except ValueError:
        value = b""
    if len(value) != size:
        raise ValueError(
            f"{key}: a hash of {2 * size} hexadecimal digits is wanted, as `z4 access` prints it"
        )
    return value


_POLL_S: Final = 1.0
_SIGNED_IN_S: Final = 86_400.0
_SIGNED_IN_MAX: Final = 10_000
PEER = User("peer", frozenset({UserRole.ADMIN}))
"""Another peer of the cluster, which has checked its caller itself."""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class _SignedIn:
    """Who was given a token for a password, which ends with the password."""

    name: str
    password: PasswordHashes
    until_s: float


class AccessBook:
    """Answers who holds a token or a name. A file that became unreadable leaves the former users in force."""

    def __init__(self, path: Path) -> None:
        """:raises AccessFileError: the file cannot be used."""
        self._path = path
        self._mark = self._mark_now()
        self._looked_s = time.monotonic()
        self._version = 0
        self._signed_in: dict[bytes, _SignedIn] = {}
        """By the hash of the token, the oldest first."""
        self._learn(read_directory(path))

    @property
    def peer_tokens(self) -> tuple[str, ...]:
        """The one that this peer shows, then others that it accepts."""
        self._refresh()
        return self._directory.peer_tokens

    @property
    def version(self) -> int:
        """How often the file was read: rights may be others when it is another number."""
        self._refresh()
        return self._version

    def by_token(self, token: str) -> User | None:
        """Whose token it is. Looked up by its hash, so that the time taken says nothing of the secrets."""
        self._refresh()
        digest = token_hash(token)
        return self._by_token.get(digest) or self._by_sign_in(digest)

    def token_for(self, name: str, password: str) -> str | None:
        """A new token for a user who knows a password: for this peer, a day, and as long as it is valid."""
        user = self.by_name(name)
        given = password_hashes(password) if password else None
        if (
            user is None
            or given is None
            or not any(compare_digest(given.sha2, one.sha2) for one in user.passwords)
        ):
            return None
        token = new_token()
        self._signed_in[token_hash(token)] = _SignedIn(name, given, time.monotonic() + _SIGNED_IN_S)
        if len(self._signed_in) > _SIGNED_IN_MAX:
            # Evict from the user with the most sessions, so that one user cannot log the others out.
            [(busiest, _)] = Counter(one.name for one in self._signed_in.values()).most_common(1)
            del self._signed_in[next(key for key, one in self._signed_in.items() if one.name == busiest)]
        return token

    def _by_sign_in(self, digest: bytes) -> User | None:
        known = self._signed_in.get(digest)
        if known is None:
            return None
        user = self._directory.users.get(known.name)
        if user is not None and known.password in user.passwords and time.monotonic() < known.until_s:
            return user
        del self._signed_in[digest]
        return None

    def by_name(self, name: str) -> User | None:
        self._refresh()
        return self._directory.users.get(name)

    def _refresh(self) -> None:
        now_s = time.monotonic()
        if now_s - self._looked_s < _POLL_S:
            return
        self._looked_s = now_s
        if self._mark_now() != self._mark:
            self.read_again()

    def read_again(self) -> None:
        """Take up what the file says now; the log tells what came of it."""
        self._mark = self._mark_now()
        try:
            directory = read_directory(self._path)
            if not (directory.users or directory.peer_tokens):
                raise AccessFileError(f"{self._path}: names nobody: was it cut off?")
            self._learn(directory)
            _log.info("access_file_read", path=str(self._path), users=len(self._directory.users))
        except AccessFileError as problem:
            _log.error("access_file_refused", reason=str(problem))

    def _mark_now(self) -> tuple[int, int, int]:
        try:
            status = self._path.stat()
        except OSError:
            return (0, 0, 0)
        # Changes with who may read it, too: it may have been put there first, and then given to the peer.
        return (status.st_ino, status.st_ctime_ns, status.st_size)

    def _learn(self, directory: Directory) -> None:
        self._version += 1
        self._directory = directory
        self._by_token = {digest: user for user in directory.users.values() for digest in user.token_hashes}
        self._by_token |= {token_hash(token): PEER for token in directory.peer_tokens}
