"""Removes credentials from URLs before they are stored, logged or printed.

`urllib.parse` is not used to find them, because it splits a password that contains ``/``, ``?`` or ``#`` and
returns the rest as part of the path.
"""

import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr
from typing import Any, Final, NamedTuple, TextIO, cast
from urllib.parse import unquote

_PUBLIC_PARAMETERS: Final = ("endpoint_override", "region", "scheme")
"""The query parameters that identify an object store and are safe to show.

All other parameters are treated as secrets.
"""
_CONTAINER_SCHEMES: Final = ("abfs", "abfss")
"""The Azure URL schemes, in which the user name is a container name and not a credential."""
_MIN_SECRET_LENGTH: Final = 4
"""The minimum length of a credential fragment that is redacted wherever it appears.

A shorter fragment could match unrelated text, so it is redacted only together with the text around it in the
URL.
"""
_MIN_SECRET_SEGMENT_LENGTH: Final = 16
"""The minimum length of a path segment that is redacted wherever it appears.

A shorter segment is probably an ordinary word, so it is redacted only as part of the whole path.
"""


class _Parts(NamedTuple):
    public: str
    userinfo: str
    parameters: list[str]
    """The query parameters and the fragment that were removed from the URL because they may be secret."""
    is_ambiguous: bool


def strip_credentials(url: str) -> str:
    """Return ``url`` without its user name, password, fragment and all query parameters that may be secret.

    Args:
        url: Any string. If it is not a URL, it is returned unchanged.

    Returns:
        A string that this function does not change any further.
    """
    return _split(url).public


def strip_to_origin(url: str) -> str:
    """Return only the scheme, host and port of ``url``, because the path of a webhook may be its secret."""
    scheme, separator, rest = strip_credentials(url).partition("://")
    if not separator:
        return ""

    host_and_port = re.split(r"[/?]", rest)[0]
    return f"{scheme}://{host_and_port}"


def is_ambiguous(url: str) -> bool:
    """Return True if ``url`` has special characters that make it unclear where its credentials end."""
    return _split(url).is_ambiguous


def _split(url: str) -> _Parts:
    """Separate the parts of ``url`` that are safe to show from those that may be secret."""
    scheme, separator, rest = url.partition("://")
    if not separator:
        return _Parts(url, "", [], is_ambiguous=False)

    # The credentials end at the last "@". If a password contains "/", "?" or "#", as in "s3://key:a/b@host",
    # that "@" comes after the apparent authority.
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    before_at, _, after_at = rest.rpartition("@")
    userinfo = ""
    if "@" in authority or (authority and ":" in before_at):
        userinfo = before_at
        rest = after_at

    if re.match(r"[^?#]*[?#][^=]*=", userinfo):
        # The last "@" may be inside a query parameter, so the text after it may be secret too.
        return _Parts(f"{scheme}://", userinfo, rest.split("&"), is_ambiguous=True)

    is_unclear = re.search(r"[/?#@]", userinfo) is not None
    if scheme.lower() in _CONTAINER_SCHEMES and userinfo and not is_unclear:
        container, _, userinfo = userinfo.partition(":")
        rest = f"{container}@{rest}"

    rest, _, fragment = rest.partition("#")
    location, _, query = rest.partition("?")
    parameters = query.split("&")
    public_parameters = [item for item in parameters if _is_public(item)]
    removed = [item for item in (*parameters, fragment) if item and item not in public_parameters]

    public = f"{scheme}://{location}"
    if public_parameters:
        public += "?" + "&".join(public_parameters)
    return _Parts(public, userinfo, removed, is_unclear)


def _is_public(parameter: str) -> bool:
    name, _, value = parameter.partition("=")
    return name in _PUBLIC_PARAMETERS and re.fullmatch(r"[\w.:/\[\]-]+", unquote(value)) is not None


class Redactor:
    """Hides the credentials of known URLs in messages, including those that libraries produce."""

    def __init__(self, urls: Iterable[str], *, hide_paths: bool = False) -> None:
        """Collect the credentials of ``urls``. Strings that are not URLs are ignored.

        Args:
            urls: The URLs whose credentials must not appear in messages.
            hide_paths: Whether their paths are credentials too, as in many webhooks.
        """
        patterns: set[str] = set()
        for parts in map(_split, urls):
            secrets = _list_secrets(parts, hide_paths=hide_paths)
            patterns.update(_build_pattern(secret) for secret in secrets)
            patterns.update(_build_pattern(unquote(secret)) for secret in secrets)

            # Credentials of any length are hidden if "@" follows them.
            if userinfo := _build_pattern(parts.userinfo):
                patterns.add(rf"{userinfo}[\W_]*?(?=@)")

        # The first alternative that matches wins, so a secret must come before its own parts.
        longest_first = sorted(filter(None, patterns), key=len, reverse=True)
        self._secrets = re.compile("|".join(longest_first), re.IGNORECASE) if longest_first else None

    def redact(self, text: str) -> str:
        """Return ``text`` with each credential replaced by asterisks."""
        return text if self._secrets is None else self._secrets.sub("***", text)

    @contextmanager
    def filter_stderr(self) -> Iterator[None]:
        """Redact everything that Python code writes to standard error, including an uncaught exception."""
        if self._secrets is None or sys.stderr is None:
            yield
            return
        with redirect_stderr(cast(TextIO, _RedactedStream(sys.stderr, self))):
            try:
                yield
            except Exception:
                traceback.print_exc()
                raise SystemExit(1) from None


def _list_secrets(parts: _Parts, *, hide_paths: bool) -> list[str]:
    """Return the pieces of a URL that are redacted wherever they appear."""
    _, _, password = parts.userinfo.partition(":")
    pieces = [*re.split(r"[:@]", parts.userinfo), password]

    for parameter in parts.parameters:
        _, _, value = parameter.partition("=")
        pieces += (parameter, value)

    if hide_paths:
        _, _, rest = parts.public.partition("://")
        location, _, _ = rest.partition("?")
        _, _, path = location.partition("/")
        pieces.append(path)
        pieces += [segment for segment in path.split("/") if len(segment) >= _MIN_SECRET_SEGMENT_LENGTH]

    return [piece for piece in pieces if len(piece) >= _MIN_SECRET_LENGTH]


def _build_pattern(secret: str) -> str:
    """Return a regex that matches ``secret`` even if `repr` or `pathlib` has changed its punctuation."""
    words = re.findall(r"[^\W_]+", secret)
    if not words:
        return ""

    # Any punctuation may separate the words, and no letter or digit may precede or follow them.
    body = "[^a-z0-9]+".join(words)
    return rf"(?<![^\W_]){body}(?![^\W_])"


class _RedactedStream:
    def __init__(self, stream: TextIO, redactor: Redactor) -> None:
        self._stream = stream
        self._redactor = redactor

    def write(self, text: str) -> int:
        self._stream.write(self._redactor.redact(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
