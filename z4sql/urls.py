"""Removes credentials from URLs before they are stored, logged or printed.

`urllib.parse` is not used to find them, because it splits a password that contains ``/``, ``?`` or ``#`` and
returns the rest as part of the path.
"""

from __future__ import annotations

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
    return f"{scheme}://{re.split(r'[/?]', rest)[0]}" if separator else ""


def is_ambiguous(url: str) -> bool:
    """Return True if ``url`` has special characters that make it unclear where its credentials end."""
    return _split(url).is_ambiguous


def _split(url: str) -> _Parts:
    scheme, separator, rest = url.partition("://")
    if not separator:
        return _Parts(url, "", [], is_ambiguous=False)
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    userinfo = ""
    if "@" in authority or (authority and ":" in rest.rpartition("@")[0]):
        userinfo, _, rest = rest.rpartition("@")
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
    public_query = f"?{'&'.join(public_parameters)}" if public_parameters else ""
    return _Parts(f"{scheme}://{location}{public_query}", userinfo, removed, is_unclear)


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
            pieces = [*re.split(r"[:@]", parts.userinfo), parts.userinfo.partition(":")[2]]
            pieces += (text for item in parts.parameters for text in (item, item.partition("=")[2]))
            if hide_paths:
                path = parts.public.partition("://")[2].partition("?")[0].partition("/")[2]
                pieces += (
                    path,
                    *(item for item in path.split("/") if len(item) >= _MIN_SECRET_SEGMENT_LENGTH),
                )
            patterns.update(_build_pattern(piece) for piece in pieces if len(piece) >= _MIN_SECRET_LENGTH)
            patterns.update(
                _build_pattern(unquote(piece)) for piece in pieces if len(piece) >= _MIN_SECRET_LENGTH
            )
            if userinfo := _build_pattern(parts.userinfo):
                patterns.add(rf"{userinfo}[\W_]*?(?=@)")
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


def _build_pattern(secret: str) -> str:
    """Return a regex that matches ``secret`` even if `repr` or `pathlib` has changed its punctuation."""
    words = re.findall(r"[^\W_]+", secret)
    return rf"(?<![^\W_]){'[^a-z0-9]+'.join(words)}(?![^\W_])" if words else ""


class _RedactedStream:
    def __init__(self, stream: TextIO, redactor: Redactor) -> None:
        self._stream = stream
        self._redactor = redactor

    def write(self, text: str) -> int:
        self._stream.write(self._redactor.redact(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
