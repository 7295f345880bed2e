"""``z4 push``: posts each due task to an HTTP endpoint, and settles it according to the response.

Requests are signed as the Standard Webhooks specification describes in "Webhook headers (sending metadata to
consumers)" and "Signature scheme".
"""

from __future__ import annotations

import argparse
import hmac
import json
import logging
import os
import sys
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from z4sql.cli.base.connection import order_endpoints, read_access
from z4sql.cli.base.errors import OK, USAGE, CommandError, choose_exit_code
from z4sql.cli.base.output import format_count
from z4sql.cli.base.parser import parse_count_argument, parse_duration_argument, read_namespace
from z4sql.urls import Redactor, strip_credentials, strip_to_origin

if TYPE_CHECKING:
    from z4sql.client import Task

SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - a prefix, not a secret
_SECRET_BYTES: Final = 32
_MIN_SECRET_BYTES: Final = 24
_DEFAULT_REQUEST_TIMEOUT: Final = timedelta(seconds=30)
_MAX_RESPONSE_BYTES: Final = 4096
"""Maximum size of a response body that is stored, in bytes. It matches the limit on task results."""
_MAX_METADATA_BYTES: Final = 4096
"""Maximum size of the metadata header, in bytes. Many servers reject more than 8 KiB of headers."""
_MAX_BACKOFF_S: Final = 60.0
_MAX_ERROR_LENGTH: Final = 200


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``z4 push`` to `parser`."""
    parser.add_argument("name", nargs="?", metavar="NAMESPACE", help="name of the namespace (default: -ns)")
    parser.add_argument(
        "--to", required=True, metavar="URL", type=_parse_url, help="URL to post each task to"
    )
    parser.add_argument(
        "--secret-file",
        type=Path,
        metavar="FILE",
        help="file with one signing secret per line, created if missing (default: the secrets in "
        "Z4_PUSH_SECRET)",
    )
    parser.add_argument(
        "--concurrency",
        type=parse_count_argument,
        default=10,
        metavar="N",
        help="maximum number of concurrent requests (default: 10)",
    )
    parser.add_argument(
        "--request-timeout",
        type=parse_duration_argument,
        default=_DEFAULT_REQUEST_TIMEOUT,
        metavar="DURATION",
        help="timeout of each HTTP request (default: 30s)",
    )


def run(options: argparse.Namespace) -> int:
    """Run ``z4 push`` until a signal arrives, wait for requests in flight, and return the exit code."""
    from z4sql.client import Worker, Z4Error

    try:
        namespace = read_namespace(options, options.name)
        endpoint = Endpoint(
            options.to, load_secrets(options), options.request_timeout.total_seconds(), options.concurrency
        )
        access = read_access(options)
        worker = Worker(
            order_endpoints(options), name=f"push-{os.getpid()}", token=access.token, tls=access.tls
        )
        worker.handler(namespace, concurrency=options.concurrency)(endpoint.post)
        print(
            f"z4 push: posting the tasks of {namespace!r} to {strip_to_origin(options.to)}",
            file=sys.stderr,
            flush=True,
        )
        worker.run()
    except CommandError as problem:
        print(f"z4 push: {problem}", file=sys.stderr)
        return problem.code
    except Z4Error as problem:
        print(f"z4 push: {problem}", file=sys.stderr)
        return choose_exit_code(problem)
    return OK


class Endpoint:
    """An HTTP endpoint to which tasks are posted. Instances are thread-safe.

    Args:
        url: The URL to post to.
        secrets: A function that returns the current signing secrets.
        timeout_s: The timeout of one request, in seconds.
        concurrency: The size of the connection pool.
    """

    def __init__(
        self, url: str, secrets: Callable[[], Sequence[bytes]], timeout_s: float, concurrency: int
    ) -> None:
        import urllib3

        self._url = url
        self._redactor = Redactor([url], hide_paths=True)
        # Its warnings quote the URL with the query string.
        logging.getLogger("urllib3").setLevel(logging.ERROR)
        self._secrets = secrets
        timeout = urllib3.Timeout(total=timeout_s)
        self._pool = urllib3.PoolManager(maxsize=concurrency, retries=False, timeout=timeout)
        self._connect_failures = 0
        """Number of connection failures since the last response."""

    def post(self, task: Task) -> bytes:
        """Post a task's payload, and return the response body, or b"" if it is too large to store.

        Raises:
            Dead: If the status is 410.
            Snooze: If the status is 429 or 503, or the endpoint is unreachable. This costs no attempt.
            Retry: If the request fails in any other way or the status is not 2xx.
        """
        from urllib3.exceptions import ConnectTimeoutError, HTTPError, NewConnectionError, SSLError

        from z4sql.client import Dead, Retry, Snooze

        try:
            response = self._pool.request(
                "POST",
                self._url,
                body=task.payload,
                headers=build_headers(task, self._secrets(), int(time.time())),
                redirect=False,
                preload_content=False,
            )
            content = response.read(_MAX_RESPONSE_BYTES + 1, decode_content=True)
            response.release_conn() if len(content) <= _MAX_RESPONSE_BYTES else response.close()
        except (NewConnectionError, ConnectTimeoutError, SSLError) as problem:
            self._connect_failures += 1
            reason = self._redactor.redact(str(problem))
            if self._connect_failures == 1:
                print(
                    f"z4 push: cannot reach {strip_to_origin(self._url)}: {reason}",
                    file=sys.stderr,
                    flush=True,
                )
            raise Snooze(
                min(2.0**self._connect_failures, _MAX_BACKOFF_S), f"endpoint unreachable: {reason}"
            ) from None
        except HTTPError as problem:
            raise Retry(f"no response: {self._redactor.redact(str(problem))}") from None
        self._connect_failures = 0
        if 200 <= response.status < 300:
            return content if len(content) <= _MAX_RESPONSE_BYTES else b""
        text = " ".join(self._redactor.redact(content.decode(errors="replace")).split())[:_MAX_ERROR_LENGTH]
        if 300 <= response.status < 400:
            # The target may be relative, and may be signed with other secrets.
            target = strip_credentials(response.headers.get("location", "")).partition("?")[0]
            text = f"redirect to {self._redactor.redact(target)} not followed"
        error = f"HTTP {response.status}{text and f': {text}'}"
        match response.status:
            case 410:
                raise Dead(error)
            case 429 | 503:
                raise Snooze(retry_after_s(response.headers.get("retry-after"), datetime.now(UTC)), error)
            case _:
                raise Retry(error)


def build_headers(task: Task, secrets: Sequence[bytes], at_s: int) -> dict[str, str]:
    """Build the webhook headers for a task, with one signature per secret.

    `at_s` is the Unix time of the request. ``webhook-id`` is the task ID, so it is the same for all attempts.
    """
    from z4sql.client.tracing import get_traceparent

    signed = f"{task.id}.{at_s}.".encode() + task.payload
    signatures = (b64encode(hmac.digest(secret, signed, "sha256")).decode() for secret in secrets)
    headers = {
        "content-type": _content_type(task),
        "webhook-id": task.id,
        "webhook-timestamp": str(at_s),
        "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
        "z4-namespace": json.dumps(task.namespace)[1:-1],
        "z4-attempt": str(task.attempts),
    }
    if len(metadata := json.dumps(task.metadata)) <= _MAX_METADATA_BYTES:
        headers["z4-metadata"] = metadata
    if traceparent := get_traceparent(task):
        headers["traceparent"] = traceparent
    return headers


def retry_after_s(header: str | None, now: datetime) -> float | None:
    """Convert a Retry-After header to a bounded delay in seconds, or None if it is missing or invalid.

    The header holds either a number of seconds or a date (RFC 9110 §10.2.3).
    """
    from z4sql.client.errors import MAX_DELAY_S

    if header is None:
        return None
    try:
        after_s = (
            float(header) if header.isdecimal() else (parsedate_to_datetime(header) - now).total_seconds()
        )
    except (ValueError, TypeError):
        return None
    return min(max(after_s, 0.0), MAX_DELAY_S)


def _content_type(task: Task) -> str:
    given = task.metadata.get("content-type")
    if given and given.isascii() and given.isprintable():
        return given
    try:
        json.loads(task.payload)
    except (ValueError, RecursionError):
        return "application/octet-stream"
    return "application/json"


def _parse_url(text: str) -> str:
    """Validate the value of ``--to``.

    Raises:
        argparse.ArgumentTypeError: It is not an HTTP URL. The message omits the value, which may be secret.
    """
    with suppress(ValueError):
        parts = urlsplit(text)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return text
    raise argparse.ArgumentTypeError("invalid URL (example: https://example.com/hooks)")


def load_secrets(options: argparse.Namespace) -> Callable[[], Sequence[bytes]]:
    """Return a function that provides the current webhook signing secrets.

    The secrets come from ``--secret-file``, which is created if it is missing and reloaded when it changes.
    Without that flag, they come from ``Z4_PUSH_SECRET``.

    Raises:
        CommandError: If no secret is configured, a secret is malformed, or the file cannot be accessed.
    """
    file: Path | None = options.secret_file
    if file is None:
        if not (given := os.environ.get("Z4_PUSH_SECRET", "").split()):
            raise CommandError(
                "missing signing secret: set Z4_PUSH_SECRET, or pass --secret-file FILE, which is created if "
                "it does not exist",
                USAGE,
            )
        secrets = _decode_secrets(given, "Z4_PUSH_SECRET")
        return lambda: secrets
    if not file.exists():
        _create_secret_file(file)
    fingerprint, latest = _fingerprint(file), _read(file)

    def choose() -> Sequence[bytes]:
        nonlocal fingerprint, latest
        try:
            if (now := _fingerprint(file)) != fingerprint:
                fingerprint = now
                latest = _read(file)
                print(f"z4 push: loaded {format_count(len(latest), 'secret')} from {file}", file=sys.stderr)
        except CommandError as problem:
            # The file may be in the middle of an update.
            print(f"z4 push: {problem}; still using the previous secrets", file=sys.stderr)
        return latest

    return choose


def _create_secret_file(file: Path) -> None:
    text = SECRET_PREFIX + b64encode(os.urandom(_SECRET_BYTES)).decode()
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as output:
            output.write(f"{text}\n")
    except OSError as problem:
        raise CommandError(f"{problem.filename}: {problem.strerror}", USAGE) from None
    print(f"z4 push: wrote a new secret to {file}; configure the endpoint to verify it", file=sys.stderr)


def _fingerprint(file: Path) -> tuple[int, int, int]:
    """Return a fingerprint that changes with the file's content or permissions, or zeros if it is missing."""
    try:
        found = file.stat()
    except OSError:
        return 0, 0, 0
    return found.st_ino, found.st_ctime_ns, found.st_size


def _read(file: Path) -> list[bytes]:
    try:
        return _decode_secrets(file.read_text().split(), str(file))
    except OSError as problem:
        raise CommandError(f"{problem.filename}: {problem.strerror}", USAGE) from None


def _decode_secrets(given: Sequence[str], source: str) -> list[bytes]:
    """Decode signing secrets of the form ``whsec_BASE64``. `source` names their source in errors.

    Raises:
        CommandError: If there are no secrets, or one is malformed or too short.
    """
    secrets = []
    for text in given or [""]:
        try:
            secrets.append(b64decode(text.removeprefix(SECRET_PREFIX), validate=True))
        except ValueError:
            secrets.append(b"")
        if not text.startswith(SECRET_PREFIX) or len(secrets[-1]) < _MIN_SECRET_BYTES:
            raise CommandError(
                f"{source}: invalid secret: expected one per line, each {SECRET_PREFIX} followed by at least "
                f"{_MIN_SECRET_BYTES} bytes in base64",
                USAGE,
            )
    return secrets
