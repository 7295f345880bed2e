"""Identifies the author of a change: the authenticated user, the client's address and its reason."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final, cast
from urllib.parse import quote, unquote

from h2rpc.sockets import parse_host
from z4sql.access.users import PEER
from z4sql.proto.failures import AUTOMATIC_KINDS, ReasonKind, classify
from z4sql.proto.fields import MAX_REASON_BYTES, PRODUCER_HEADER, REASON_HEADER, REASON_KIND_HEADER
from z4sql.server.rpc.auth import FORWARDED, Metadata
from z4sql.server.rpc.errors import invalid
from z4sql.server.rpc.methods import AuthorizedHeaders, CallHeaders
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.events import MAX_DETAIL_BYTES, truncate_utf8

_USER: Final = "z4-forwarded-user"
_ADDRESS: Final = "z4-forwarded-address"
_USER_AGENT: Final = "user-agent"
_KINDS: Final = (ReasonKind.OTHER, *AUTOMATIC_KINDS, ReasonKind.CELERY_REVOKE)
"""The kinds of reasons that a client can give for a change."""
_MAX_NAME_CHARACTERS: Final = 255
_MAX_PRODUCER_CHARACTERS: Final = 1_000
_MAX_PART_CHARACTERS: Final = 64


def read_author(context: CallHeaders, *, is_checked: bool = True) -> pb.Author:
    """Return the author of a call. The user is empty if authentication is disabled.

    Raises:
        CallError: INVALID_ARGUMENT if the reason is too long or has an unknown kind. Unless ``is_checked``,
            the reason is truncated and the kind is omitted instead.
    """
    headers = cast("dict[str, str]", dict(context.invocation_metadata() or ()))  # Only -bin keys have bytes.

    reason = _to_printable(unquote(_decode_utf8(headers.get(REASON_HEADER, ""))))
    kind = headers.get(REASON_KIND_HEADER, "")
    if is_checked:
        size_bytes = len(reason.encode())
        if size_bytes > MAX_REASON_BYTES:
            raise invalid(REASON_HEADER, f"has {size_bytes} bytes; the limit is {MAX_REASON_BYTES}")
        if kind and kind not in _KINDS:
            raise invalid(REASON_KIND_HEADER, f"must be one of {', '.join(_KINDS)}")
    if kind not in _KINDS:
        kind = ""

    # Only a peer may name another author, unless authentication is disabled.
    caller = context.admitted.user if isinstance(context, AuthorizedHeaders) else None
    if FORWARDED in headers and (caller is PEER or caller is None):
        user = unquote(headers.get(_USER, ""))[:_MAX_NAME_CHARACTERS]
        address = unquote(headers.get(_ADDRESS, ""))[:_MAX_NAME_CHARACTERS]
    else:
        user = caller.name if caller else ""
        # grpcio prefixes the address with its family and percent-encodes it.
        address = unquote(context.peer().removeprefix("ipv4:").removeprefix("ipv6:"))

    return pb.Author(user=user, address=address, reason=reason[:MAX_REASON_BYTES], kind=kind)


def read_creator(context: CallHeaders) -> str:
    """Return the creator of the tasks of a client's call, in the form of `z4sql.tasks.formats.events`.

    Without the header ``z4-producer``, the host is the caller's IP address and the process is its user agent.
    """
    user = context.admitted.user if isinstance(context, AuthorizedHeaders) else None
    user_name = user.name if user else ""
    headers = dict(context.invocation_metadata() or ())

    if producer := headers.get(PRODUCER_HEADER):
        return _name_producer(user_name, producer[:_MAX_PRODUCER_CHARACTERS])
    return _name_caller(user_name, context.peer(), headers.get(_USER_AGENT, "")[:_MAX_PART_CHARACTERS])


@lru_cache(1_024)
def _name_producer(user: str, producer: str) -> str:
    """Return the creator for the header `producer`, which has at most three parts."""
    return _join_creator(user, map(unquote, producer.split("/", 2)))


@lru_cache(1_024)
def _name_caller(user: str, address: str, user_agent: str) -> str:
    """Return the creator for a call from `address`, which has the form ``HOST:PORT``."""
    return _join_creator(user, (parse_host(address), user_agent))


def _join_creator(user: str, producer_parts: Iterable[str]) -> str:
    """Join `user` and the parts that describe a producer with NUL characters."""
    parts = [_to_printable(part)[:_MAX_PART_CHARACTERS] for part in producer_parts]
    creator = "\0".join(("", user, *parts)).rstrip("\0")
    # Only the client's own parts can be truncated, because they come last.
    return truncate_utf8(creator.encode(), MAX_DETAIL_BYTES).decode()


def _to_printable(text: str) -> str:
    """Replace control characters, which would corrupt terminals and logs, or separate an event's fields."""
    return "".join(character if character.isprintable() else " " for character in text).strip()


def is_automatic(context: CallHeaders) -> bool:
    """Return True if the call's reason marks it as the bookkeeping of a framework such as Celery."""
    headers = dict(context.invocation_metadata() or ())
    reason = headers.get(REASON_HEADER, "")
    kind = str(headers.get(REASON_KIND_HEADER, ""))
    if not reason and not kind:
        return False
    return classify(ReasonKind, unquote(reason), kind) in AUTOMATIC_KINDS


def encode_author(author: pb.Author) -> Metadata:
    """Return the headers with which a follower forwards the author of a call to the leader."""
    values = {
        _USER: author.user,
        _ADDRESS: author.address,
        REASON_HEADER: author.reason,
        REASON_KIND_HEADER: author.kind,
    }
    return [(key, quote(value)) for key, value in values.items() if value]


def _decode_utf8(value: str) -> str:
    """Repair a header that was sent as UTF-8, as curl does, but decoded as Latin-1."""
    try:
        return value.encode("latin-1").decode()
    except UnicodeError:
        return value
