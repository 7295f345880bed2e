"""Computes the *fingerprint* of a failure, which is the same for all failures that have one cause.

The fingerprint is a hash of the exception's type and of the application's stack frames. It does not depend on
line numbers or directories, which a deploy changes. A failure without such frames is identified by its
message instead, after the variable parts have been removed. An HTTP status is part of the type, because one
statement raises the same exception for an outage and for a rejected request.

A worker computes the fingerprint from the complete exception. If it sends none, the leader derives it from
the texts of the nack, with the same result unless the traceback was truncated or the texts lack the status.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeVar

from z4sql.proto.fields import FINGERPRINT_BYTES, MAX_LOG_BYTES, MAX_NAME_BYTES, MAX_TRACEBACK_BYTES


class ErrorKind(StrEnum):
    """The way in which an attempt failed. Code branches on this value, and never on the error's text.

    Events store the position of a member, so new members must be added at the end.
    """

    FAILED = "failed"
    TIMED_OUT = "timed_out"
    WORKER_LOST = "worker_lost"
    CELERY_RECORDED = "celery_recorded"
    """Celery has stored the error as the task's result."""
    CELERY_DROPPED = "celery_dropped"
    """Celery has called the errbacks, but could not store the result for lack of space."""
    CELERY_RETRIED = "celery_retried"
    """Celery has sent the retry as another z4 task."""
    CELERY_REVOKED = "celery_revoked"
    CELERY_UNREGISTERED = "celery_unregistered"
    CELERY_EXPIRED = "celery_expired"
    """Celery has revoked the task because it had expired."""
    CELERY_LOST_DROPPED = "celery_lost_dropped"
    """Like `CELERY_DROPPED`, after Celery has lost the process that ran the task."""
    CELERY_SUCCESS_DROPPED = "celery_success_dropped"
    """The task has succeeded and its chain has continued, but its result did not fit."""


class ReasonKind(StrEnum):
    """The meaning of the reason for a change, a snooze or a revocation. See `ErrorKind` for the rules."""

    OTHER = "other"
    AUTOMATIC = "automatic"
    """A routine change, which shares one row of the history a day with others that have the same reason."""
    CELERY_RETRY = "celery_retry"
    """An automatic change with which Celery's transport prepares a retry."""
    CELERY_REVOKE = "celery_revoke"
    INCOMPATIBLE = "incompatible"
    """The worker's code cannot understand the task."""
    REPLACED = "replaced"
    """A create with the same unique key has replaced the task."""
    DELETED = "deleted"


_Kind = TypeVar("_Kind", ErrorKind, ReasonKind)
ERROR_KINDS: Final = tuple(kind.value for kind in ErrorKind)
REASON_KINDS: Final = tuple(kind.value for kind in ReasonKind)
AUTOMATIC_KINDS: Final = (ReasonKind.AUTOMATIC, ReasonKind.CELERY_RETRY)
INTERRUPTIONS: Final = (ErrorKind.TIMED_OUT, ErrorKind.WORKER_LOST)
FINGERPRINT: Final = re.compile(f"[0-9a-f]{{{FINGERPRINT_BYTES}}}")
OMITTED_TEXT: Final = "the message and the log are omitted because they may reveal encrypted or secret data"
"""The text that a worker stores in place of each message if a task has encrypted values."""
CELERY_RETRIED: Final = " (retried as a new task)"
"""The end of the error of a Celery task whose retry is another z4 task."""
CELERY_STARTED: Final = "started without acks_late"
"""The progress of a Celery task that must not run again if it is interrupted."""
_MAX_MESSAGE_CHARACTERS: Final = 300
_MAX_LINE_CHARACTERS: Final = 300
_GAP: Final = "  [...]\n"
_TYPES_WITHOUT_EXCEPTION: Final = {ErrorKind.TIMED_OUT: "Timeout", ErrorKind.WORKER_LOST: "WorkerLost"}
"""The types under which interrupted attempts are stored."""
_DROPPED: Final = r" \(the key-value store had no space for the result\)\Z"
_TEXTS_WITHOUT_KIND: Final[dict[type, dict[Any, str]]] = {
    ErrorKind: {
        ErrorKind.CELERY_RETRIED: r".* \(retried as a new task\)\Z",
        ErrorKind.CELERY_SUCCESS_DROPPED: "the task succeeded" + _DROPPED,
        ErrorKind.CELERY_LOST_DROPPED: "WorkerLostError:.*" + _DROPPED,
        ErrorKind.CELERY_DROPPED: ".*" + _DROPPED,
        ErrorKind.CELERY_EXPIRED: r"TaskRevokedError: expired\b",
        ErrorKind.CELERY_REVOKED: "TaskRevokedError: ",
        ErrorKind.CELERY_UNREGISTERED: "the worker has not registered the task",
        ErrorKind.TIMED_OUT: r"(?:the task was interrupted while it was running \()?the attempt timed out",
        ErrorKind.WORKER_LOST: "the lease (?:expired|ended)|the (?:consumer|worker) disconnected"
        "|the worker was lost|the task was interrupted|(?:lost the connection to )?the handler's process"
        r"|WorkerLostError.* \(no result from Celery\)\Z",
        ErrorKind.FAILED: r".* \(no result from Celery\)\Z|requeued\Z|Reject\b",
        ErrorKind.CELERY_RECORDED: r"\w+(?:: |\Z)",
    },
    # Replicas apply commands according to these patterns, so they must never change.
    ReasonKind: {
        ReasonKind.CELERY_RETRY: r"automatic: Celery retry\Z",
        ReasonKind.AUTOMATIC: "automatic: ",
        ReasonKind.CELERY_REVOKE: "revoked through Celery",
        ReasonKind.INCOMPATIBLE: "waiting for a compatible worker: ",
        ReasonKind.REPLACED: r"replaced(?: \d+ times)?\Z",
        ReasonKind.DELETED: r"the task was deleted\Z",
    },
}
"""The patterns of the texts that arrive without a kind, in the order in which they apply."""
_TYPE: Final = re.compile(r"(?:[\w<>]+\.)*([A-Z_]\w*[a-z]\w*)(?:: |:?$)", re.MULTILINE)
_PYTHON_FRAME: Final = re.compile(
    r'^[ |]+File "([^"\n]+)", line \d+, in (\S+)(?:\n[ |]{4,}(?!File ")(.*))?', re.MULTILINE
)
_JAVASCRIPT_FRAME: Final = re.compile(r"^ +at (?:async )?(?:([^(\n]+) \()?([^\s()]+):\d+:\d+", re.MULTILINE)
_PACKAGE: Final = re.compile(r".*/(?:site-packages|dist-packages|node_modules)/([^/]+)")
_FRAMEWORK: Final = re.compile(
    r"^<frozen |^node:|/lib/python3[^/]*/(?!(?:site|dist)-packages/)|/Lib/(?!site-packages/)"
    r"|/z4sql/(?:app|client|contrib)/|/clients/typescript/|/node_modules/z4-worker/"
    r"|-packages/(?:celery|billiard|django|django_tasks|asgiref|sentry_sdk|opentelemetry|ddtrace)/"
)
"""Matches the paths of standard libraries, and of the code that calls a handler."""
_VARIABLE: Final = re.compile(
    r"""
    (?<!\w)(?:'[^']*'|"[^"]*"|`[^`]*`)(?!\w) | \{.*\} | \[.*\]
    | (?<!\S)(?<!HTTP\ )(?<!status\ )\S*?(?:[\d@/\\_=]|\w\.\w|[a-f]{6})\S*
    | (?<=[^:]\ )[A-ZÀ-Þ][^\sA-Z]\S* | (?<=\ )[^\s\0-\x7f]+
    """,
    re.VERBOSE,
)
"""Matches quoted text, IDs, numbers other than a status, addresses, paths, and names inside a sentence."""
_HTTP_STATUS: Final = re.compile(
    r"""
    (?i:\b(?:HTTP(?:/[\d.]+|\ ?error)?|(?:http_?)?status|(?:status|error|response|http)[ _]?code|response
        |returned|responded|replied|answered|failed\ with|(?:API|server|client)\ error|error\ occurred))
        (?:\ with)?[ :=('"[]{1,4}([345][0-5]\d)(?![\w-]|[.,]\d|\ [a-z]+s\b)
    | (?<![\w./-])([345][0-5]\d)
        (?:,\ message=|\ error\ responses|[ :(-]{1,3}(?:(?:Client|Server)\ Error|Bad\ [RG]|Unauthorized|Gone
        |Payment\ R|Forbidden|Not\ [FAIM]|Method\ N|Request\ [TE]|Conflict|Precondition|Unsupported|Moved
        |Unprocessable|Too\ Many|Internal\ S|Service\ [UT]|Gateway\ T|(?:Payload|Content)\ Too))
    """,
    re.VERBOSE,
)
"""Matches an HTTP status by the words around it, because a number alone is more often an ID or an amount."""
_HTTP_ERROR_TYPE: Final = re.compile("HTTP|Http|API|Api|Status|Response|Gateway")
_LEADING_STATUS: Final = re.compile(r"\W?([345][0-5]\d)(?![\w.-])")
_PLACEHOLDERS: Final = re.compile(r"\W*\0[\W\0]*")


class Frame(NamedTuple):
    """One call in a traceback. `source` is the first line of the statement, if it is known."""

    path: str
    function: str
    source: str = ""


class FailureReport(NamedTuple):
    """The details of a failed attempt. The fields have the same names as those of a Nack message."""

    traceback: str = ""
    log: str = ""
    error_type: str = ""
    fingerprint: str = ""
    error_kind: str = ""

    def truncate(self) -> FailureReport:
        """Return the report with its texts cut to the sizes that are stored."""
        limits = MAX_TRACEBACK_BYTES, MAX_LOG_BYTES, MAX_NAME_BYTES, MAX_NAME_BYTES, MAX_NAME_BYTES
        return FailureReport(*map(_keep_end, (_shorten_traceback(self.traceback), *self[1:]), limits))


NO_REPORT: Final = FailureReport()


def compute_fingerprint(error_type: str, frames: Sequence[Frame], message: str, status: int = 0) -> str:
    """Return the fingerprint of an error.

    `frames` starts with the outermost call. If the HTTP `status` is 0, the message is searched for one.
    """
    if status := status or _parse_http_status(error_type, message[:_MAX_MESSAGE_CHARACTERS]):
        error_type = f"{error_type} {status}"
    if own := _select_application_frames(frames):
        # Recursion and re-raising repeat frames without changing the cause.
        calls = dict.fromkeys(f"{frame.path.rpartition('/')[2]} {frame.function}" for frame in own)
        return _hash(error_type, *calls, "".join(own[-1].source.split()))
    first_line = message.strip()[:_MAX_MESSAGE_CHARACTERS].partition("\n")[0]
    return _hash_message(error_type, first_line)


@lru_cache(64)  # All leases of a lost worker end with the same message.
def _hash_message(error_type: str, first_line: str) -> str:
    return _hash(error_type, _PLACEHOLDERS.sub("\0", _VARIABLE.sub("\0", first_line)))


def complete_report(error: str, report: FailureReport) -> FailureReport:
    """Return `report` with a valid fingerprint, and with the error's type if the texts reveal it."""
    if report.fingerprint:
        is_valid = FINGERPRINT.fullmatch(report.fingerprint)
        return report if is_valid else report._replace(fingerprint=_hash(report.fingerprint))
    if (kind := classify(ErrorKind, error, report.error_kind)) in INTERRUPTIONS:
        return report_interruption(kind, error, report)
    error_type = report.error_type
    if named := _TYPE.match(error[:_MAX_MESSAGE_CHARACTERS]):
        error_type, error = error_type or named[1], error[named.end() :]
    elif named := _TYPE.match(report.traceback.rstrip().rpartition("\n")[2][:_MAX_MESSAGE_CHARACTERS]):
        error_type = error_type or named[1]
    fingerprint = compute_fingerprint(error_type, _parse_frames(report.traceback), error)
    return report._replace(error_type=error_type, fingerprint=fingerprint).truncate()


def report_interruption(kind: ErrorKind, error: str, report: FailureReport) -> FailureReport:
    """Return `report` with the type and the fingerprint of an attempt that timed out or lost its worker."""
    fingerprint = compute_fingerprint("", (), error)
    return report._replace(error_type=_TYPES_WITHOUT_EXCEPTION[kind], fingerprint=fingerprint)


def classify(kinds: type[_Kind], text: str, recorded: str = "") -> _Kind:
    """Return the member of `kinds` that was `recorded` with an error or a reason.

    Only this function examines the wording of such a `text`, and only if no known kind came with it. That is
    the case for the messages of other clients.
    """
    if recorded:
        with suppress(ValueError):
            return kinds(recorded)
    found = (kind for kind, form in _TEXTS_WITHOUT_KIND[kinds].items() if re.match(form, text, re.DOTALL))
    return kinds(next(found, next(iter(kinds))))


def find_last_call(traceback: str) -> Frame | None:
    """Return the application's innermost frame in a stored traceback, or None if it has none."""
    return next(reversed(_select_application_frames(_parse_frames(traceback))), None)


def _parse_http_status(error_type: str, message: str) -> int:
    leading = _HTTP_ERROR_TYPE.search(error_type) and _LEADING_STATUS.match(message)
    found = leading or _HTTP_STATUS.search(message)
    return int(found[1] or found[2]) if found else 0


def _keep_end(text: str, max_bytes: int) -> str:
    """Return the longest end of `text` that has at most `max_bytes` bytes in UTF-8."""
    return text[-max_bytes:].encode(errors="replace")[-max_bytes:].decode(errors="ignore")


def _shorten_traceback(text: str) -> str:
    """Return the most useful lines of a Python traceback that is too long. Other texts are unchanged."""
    if len(text[: MAX_TRACEBACK_BYTES + 1].encode(errors="replace")) <= MAX_TRACEBACK_BYTES:
        return text
    entries = _split_traceback(text)
    if not any(frame for _, frame in entries):
        return text
    kept: set[int] = set()
    space = MAX_TRACEBACK_BYTES - len(_GAP)
    for at in dict.fromkeys(_rank_entries([frame for _, frame in entries], [line for line, _ in entries])):
        if 0 <= at < len(entries):
            new_gaps = 1 - (at - 1 in kept) - (at + 1 in kept)
            if (size := len(entries[at][0].encode(errors="replace")) + new_gaps * len(_GAP)) <= space:
                kept.add(at)
                space -= size
    return "".join((_GAP if at and at - 1 not in kept else "") + entries[at][0] for at in sorted(kept))


def _rank_entries(found: Sequence[Frame | None], lines: Sequence[str]) -> Iterator[int]:
    """Yield the positions of a traceback's entries by importance. Some are repeated or out of range."""
    groups = groupby(range(len(found)), lambda at: found[at] is not None)
    stacks = [list(stack) for has_frames, stack in groups if has_frames]
    # The outermost exception comes last, or first in a group. It reveals which package is the application.
    outer = min(stacks, key=lambda stack: (lines[stack[0]].index("File"), -stack[0]))
    stacks = [outer, *(stack for stack in stacks if stack is not outer)]
    # A path in angle brackets belongs to generated code.
    frames = {at: frame for stack in stacks for at in stack if (frame := found[at]) and frame.path[0] != "<"}
    paths = {frame.path for frame in _select_application_frames(list(frames.values()))}
    own = [at for at, frame in frames.items() if frame.path.replace("\\", "/") in paths]
    yield from (len(found) - 1, *own[:1], *(stack[-1] + 1 for stack in stacks[:2]))
    # Recursion and groups repeat frames. The calls that leave the application come first.
    seen, is_own = set(), set(own).__contains__
    for at in (*(at for at in own if not is_own(at + 1)), *reversed(own)):
        if frames[at] not in seen:
            seen.add(frames[at])
            yield at
    for stack in stacks:
        yield from (stack[-1] + 1, stack[0] - 1, stack[0] - 2, *stack[:3], *range(stack[-1], stack[-1] + 6))
    yield from reversed(range(len(found)))


def _split_traceback(text: str) -> list[tuple[str, Frame | None]]:
    """Return each frame together with its source line, and each other line, at a limited length."""
    entries: list[tuple[str, Frame | None]] = []
    for whole in text.splitlines():
        line = whole + "\n" if len(whole) <= _MAX_LINE_CHARACTERS else whole[:_MAX_LINE_CHARACTERS] + "...\n"
        last, frame = entries[-1] if entries else ("", None)
        indent = len(line) - len(line.lstrip(" |"))
        if found := _PYTHON_FRAME.match(line):
            entries.append((line, Frame(found[1], found[2])))
        elif frame is not None and indent >= last.index("File"):
            # Omit the further lines of a statement, and the markers below them.
            if not frame.source or "[Previous line" in line:
                entries[-1] = last + line, frame._replace(source=line.strip(" |\n"))
        elif line.strip(" |\n"):
            entries.append((line, None))
    return entries


def _parse_frames(traceback: str) -> list[Frame]:
    """Return the frames in a traceback of Python or JavaScript, followed by those of its explicit causes."""
    chain = traceback.rpartition("\nDuring handling of the above exception")[2]
    sections = chain.split("\nThe above exception was the direct cause")[::-1]
    frames = [Frame(*found) for section in sections for found in _PYTHON_FRAME.findall(section)]
    # A JavaScript stack starts with the innermost call.
    return frames or [Frame(path, name) for name, path in _JAVASCRIPT_FRAME.findall(traceback)][::-1]


def _select_application_frames(frames: Sequence[Frame]) -> list[Frame]:
    by_package: dict[str, list[Frame]] = {}
    for frame in frames:
        if not _FRAMEWORK.search(path := frame.path.replace("\\", "/")):
            package = _PACKAGE.match(path)
            by_package.setdefault(package[1] if package else "", []).append(frame._replace(path=path))
    # If the application is installed like a library, it is the first package that the worker calls.
    return by_package.get("") or next(iter(by_package.values()), [])


def _hash(*parts: str) -> str:
    return blake2b("\n".join(parts).encode(errors="replace"), digest_size=FINGERPRINT_BYTES // 2).hexdigest()
