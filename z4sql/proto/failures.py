"""Computes the *fingerprint* of a failure, which is the same for all failures that have one cause.

The fingerprint is a hash of the exception's type and of the application's stack frames. It does not depend on
line numbers or directories, which a deploy changes. A failure without such frames is identified by its
message instead, after the variable parts have been removed. An HTTP status is part of the type, because one
statement raises the same exception for an outage and for a rejected request.

A worker computes the fingerprint from the complete exception. If it sends none, the leader derives it from
the texts of the nack, with the same result unless the traceback was truncated or the texts lack the status.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby
from typing import Any, Final, NamedTuple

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
        return FailureReport(
            traceback=_keep_end(_shorten_traceback(self.traceback), MAX_TRACEBACK_BYTES),
            log=_keep_end(self.log, MAX_LOG_BYTES),
            error_type=_keep_end(self.error_type, MAX_NAME_BYTES),
            fingerprint=_keep_end(self.fingerprint, MAX_NAME_BYTES),
            error_kind=_keep_end(self.error_kind, MAX_NAME_BYTES),
        )


NO_REPORT: Final = FailureReport()


def compute_fingerprint(error_type: str, frames: Sequence[Frame], message: str, status: int = 0) -> str:
    """Return the fingerprint of an error.

    `frames` starts with the outermost call. If the HTTP `status` is 0, the message is searched for one.
    """
    status = status or _parse_http_status(error_type, message[:_MAX_MESSAGE_CHARACTERS])
    if status:
        error_type = f"{error_type} {status}"

    own = _select_application_frames(frames)
    if not own:
        first_line, _, _ = message.strip()[:_MAX_MESSAGE_CHARACTERS].partition("\n")
        return _hash_message(error_type, first_line)

    # A call is a file name and a function. Recursion and re-raising repeat calls without changing the cause.
    calls = dict.fromkeys(f"{frame.path.rpartition('/')[2]} {frame.function}" for frame in own)
    statement = "".join(own[-1].source.split())
    return _hash(error_type, *calls, statement)


@lru_cache(64)  # All leases of a lost worker end with the same message.
def _hash_message(error_type: str, first_line: str) -> str:
    # Replace each variable part with a placeholder, then merge adjacent ones and the punctuation around them.
    template = _VARIABLE.sub("\0", first_line)
    template = _PLACEHOLDERS.sub("\0", template)
    return _hash(error_type, template)


def complete_report(error: str, report: FailureReport) -> FailureReport:
    """Return `report` with a valid fingerprint, and with the error's type if the texts reveal it."""
    if report.fingerprint:
        if FINGERPRINT.fullmatch(report.fingerprint):
            return report
        return report._replace(fingerprint=_hash(report.fingerprint))

    kind = classify(ErrorKind, error, report.error_kind)
    if kind in INTERRUPTIONS:
        return report_interruption(kind, error, report)

    # A text such as "ValueError: message" is the error itself, or else the last line of the traceback.
    named = _TYPE.match(error[:_MAX_MESSAGE_CHARACTERS])
    if named:
        message = error[named.end() :]
    else:
        message = error
        _, _, last_line = report.traceback.rstrip().rpartition("\n")
        named = _TYPE.match(last_line[:_MAX_MESSAGE_CHARACTERS])

    error_type = report.error_type
    if named and not error_type:
        error_type = named[1]

    fingerprint = compute_fingerprint(error_type, _parse_frames(report.traceback), message)
    return report._replace(error_type=error_type, fingerprint=fingerprint).truncate()


def report_interruption(kind: ErrorKind, error: str, report: FailureReport) -> FailureReport:
    """Return `report` with the type and the fingerprint of an attempt that timed out or lost its worker."""
    fingerprint = compute_fingerprint("", (), error)
    return report._replace(error_type=_TYPES_WITHOUT_EXCEPTION[kind], fingerprint=fingerprint)


def classify[Kind: (ErrorKind, ReasonKind)](kinds: type[Kind], text: str, recorded: str = "") -> Kind:
    """Return the member of `kinds` that was `recorded` with an error or a reason.

    Only this function examines the wording of such a `text`, and only if no known kind came with it. That is
    the case for the messages of other clients.
    """
    if recorded:
        with suppress(ValueError):
            return kinds(recorded)

    for kind, pattern in _TEXTS_WITHOUT_KIND[kinds].items():
        if re.match(pattern, text, re.DOTALL):
            return kinds(kind)

    # The first member is the default: `ErrorKind.FAILED` or `ReasonKind.OTHER`.
    return kinds(next(iter(kinds)))


def find_last_call(traceback: str) -> Frame | None:
    """Return the application's innermost frame in a stored traceback, or None if it has none."""
    own = _select_application_frames(_parse_frames(traceback))
    return own[-1] if own else None


def _parse_http_status(error_type: str, message: str) -> int:
    """Return the HTTP status that an error message mentions, or 0."""
    # If the type suggests HTTP, a number at the start of the message needs no words around it.
    if _HTTP_ERROR_TYPE.search(error_type):
        if leading := _LEADING_STATUS.match(message):
            return int(leading[1])

    found = _HTTP_STATUS.search(message)
    return int(found[1] or found[2]) if found else 0


def _keep_end(text: str, max_bytes: int) -> str:
    """Return the longest end of `text` that has at most `max_bytes` bytes in UTF-8."""
    # The first slice bounds the work. The second can cut a character, whose remaining bytes are ignored.
    encoded = text[-max_bytes:].encode(errors="replace")
    return encoded[-max_bytes:].decode(errors="ignore")


class _Entry(NamedTuple):
    """A part of a traceback that is kept or omitted as a whole: a frame with its source, or another line."""

    text: str
    frame: Frame | None


def _shorten_traceback(text: str) -> str:
    """Return the most useful lines of a Python traceback that is too long. Other texts are unchanged."""
    if len(text[: MAX_TRACEBACK_BYTES + 1].encode(errors="replace")) <= MAX_TRACEBACK_BYTES:
        return text
    entries = _split_traceback(text)
    if not any(entry.frame for entry in entries):
        return text

    # Keep each entry that still fits, in order of importance. Omitted entries are replaced with a gap, and
    # at first there is one gap for the whole text.
    kept: set[int] = set()
    free_bytes = MAX_TRACEBACK_BYTES - len(_GAP)
    for at in dict.fromkeys(_rank_entries(entries)):
        if not 0 <= at < len(entries):
            continue

        # An entry splits a gap if it has no kept neighbor, and closes one if it has two.
        new_gaps = 1 - len(kept & {at - 1, at + 1})
        size_bytes = len(entries[at].text.encode(errors="replace")) + new_gaps * len(_GAP)
        if size_bytes <= free_bytes:
            kept.add(at)
            free_bytes -= size_bytes

    parts = []
    for at in sorted(kept):
        if at > 0 and at - 1 not in kept:
            parts.append(_GAP)
        parts.append(entries[at].text)
    return "".join(parts)


def _rank_entries(entries: Sequence[_Entry]) -> Iterator[int]:
    """Yield the positions of a traceback's entries by importance. Some are repeated or out of range.

    For example, the entries of this traceback first appear in the order 6, 2, 3, 0, 1, 5, 4::

        0  Traceback (most recent call last):
        1    File "/env/site-packages/celery/app/trace.py", line 453, in trace_task
        2    File "/srv/shop/tasks.py", line 8, in send_receipt
        3    File "/srv/shop/mail.py", line 21, in send
        4    File "/env/site-packages/httpx/_api.py", line 304, in post
        5    File "/env/site-packages/httpx/_client.py", line 825, in request
        6  httpx.ConnectError: connection refused
    """
    stacks = _list_stacks(entries)
    own = _find_application_entries(entries, stacks)

    # 1. The last line, the application's first frame, and the messages of the first two exceptions.
    yield len(entries) - 1
    yield from list(own)[:1]
    for stack in stacks[:2]:
        yield stack[-1] + 1

    # 2. The calls that leave the application, and then its other frames in reverse order. Recursion and
    # groups repeat frames, so only one of each is ranked here.
    exits = [at for at in own if at + 1 not in own]
    seen: set[Frame] = set()
    for at in (*exits, *reversed(own)):
        if own[at] not in seen:
            seen.add(own[at])
            yield at

    # 3. The outline of each exception.
    for stack in stacks:
        first, last = stack[0], stack[-1]
        yield last + 1  # Its message.
        yield from (first - 1, first - 2)  # Its heading, and the line that links it to another exception.
        yield from stack[:3]  # Its outermost frames.
        yield from range(last, last + 6)  # Its innermost frame, and the lines that follow.

    # 4. Everything else, from the end.
    yield from reversed(range(len(entries)))


def _list_stacks(entries: Sequence[_Entry]) -> list[list[int]]:
    """Return the positions of each exception's frames. The outermost exception is moved to the front."""
    groups = groupby(range(len(entries)), lambda at: entries[at].frame is not None)
    stacks = [list(stack) for has_frames, stack in groups if has_frames]

    # The outermost exception comes last, or first in a group, whose members are indented further. It reveals
    # which package is the application.
    def rank(stack: list[int]) -> tuple[int, int]:
        indent = entries[stack[0]].text.index("File")
        return indent, -stack[0]

    outermost = min(stacks, key=rank)
    others = [stack for stack in stacks if stack is not outermost]
    return [outermost, *others]


def _find_application_entries(entries: Sequence[_Entry], stacks: Sequence[list[int]]) -> dict[int, Frame]:
    """Return the application's frames by their positions, in the order of `stacks`."""
    frames: dict[int, Frame] = {}
    for stack in stacks:
        for at in stack:
            frame = entries[at].frame
            # A path in angle brackets belongs to generated code.
            if frame is not None and not frame.path.startswith("<"):
                frames[at] = frame

    paths = {frame.path for frame in _select_application_frames(list(frames.values()))}
    return {at: frame for at, frame in frames.items() if frame.path.replace("\\", "/") in paths}


def _split_traceback(text: str) -> list[_Entry]:
    """Return each frame together with its source line, and each other line, at a limited length."""
    entries: list[_Entry] = []
    for whole in text.splitlines():
        line = whole + "\n" if len(whole) <= _MAX_LINE_CHARACTERS else whole[:_MAX_LINE_CHARACTERS] + "...\n"
        # The lines of an exception group have a margin of bars.
        indent = len(line) - len(line.lstrip(" |"))
        content = line.strip(" |\n")
        last_text, last_frame = entries[-1] if entries else ("", None)

        if found := _PYTHON_FRAME.match(line):
            entries.append(_Entry(line, Frame(path=found[1], function=found[2])))
        elif last_frame is not None and indent >= last_text.index("File"):
            # The line belongs to the last frame. Omit the further lines of a statement, and their markers.
            if not last_frame.source or "[Previous line" in line:
                entries[-1] = _Entry(last_text + line, last_frame._replace(source=content))
        elif content:
            entries.append(_Entry(line, None))
    return entries


def _parse_frames(traceback: str) -> list[Frame]:
    """Return the frames in a traceback of Python or JavaScript, followed by those of its explicit causes."""
    # An exception that was only being handled is not a cause. Python prints a cause before its effect.
    _, _, chain = traceback.rpartition("\nDuring handling of the above exception")
    sections = chain.split("\nThe above exception was the direct cause")
    frames = [Frame(*found) for section in reversed(sections) for found in _PYTHON_FRAME.findall(section)]
    if frames:
        return frames

    # A JavaScript stack starts with the innermost call.
    calls = _JAVASCRIPT_FRAME.findall(traceback)
    return [Frame(path, function) for function, path in reversed(calls)]


def _select_application_frames(frames: Sequence[Frame]) -> list[Frame]:
    """Return the frames of the application's own code, with forward slashes in their paths."""
    # Files outside all installed packages have an empty package name.
    by_package: dict[str, list[Frame]] = {}
    for frame in frames:
        path = frame.path.replace("\\", "/")
        if _FRAMEWORK.search(path):
            continue
        found = _PACKAGE.match(path)
        package = found[1] if found else ""
        by_package.setdefault(package, []).append(frame._replace(path=path))

    if "" in by_package:
        return by_package[""]
    # If the application is installed like a library, it is the first package that the worker calls.
    return next(iter(by_package.values()), [])


def _hash(*parts: str) -> str:
    return blake2b("\n".join(parts).encode(errors="replace"), digest_size=FINGERPRINT_BYTES // 2).hexdigest()
