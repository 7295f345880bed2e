"""The HTTP client of ``z4 push``, which handles credentials, proxies, TLS and redirects with urllib3."""

import argparse
import errno
import logging
import ssl
import time
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import unquote_to_bytes, urljoin, urlsplit
from urllib.request import getproxies, proxy_bypass

import urllib3
from urllib3.exceptions import HTTPError

from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.urls import Redactor
from z4sql.versions import RELEASE

_MAX_REDIRECTS: Final = 5
_MIN_TIMEOUT_S: Final = 0.001
"""The timeout of a request whose deadline has passed. urllib3 rejects a timeout that is not positive."""


class Response(NamedTuple):
    """An HTTP response with a decompressed `body`. `is_complete` is False if the body was truncated."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_complete: bool


class Unreachable(HTTPError):
    """The connection or its TLS handshake has failed, so the endpoint has not received the request."""


class _TlsSocket(ssl.SSLSocket):
    """A socket from which urllib3 still reads the response if the server has closed it during the request.

    A server may respond with 413 without reading the body. urllib3 expects `BrokenPipeError` in that case,
    but some versions of Python raise `ssl.SSLEOFError`.
    """

    def sendall(self, data: Any, flags: int = 0) -> None:
        try:
            super().sendall(data, flags)
        except ssl.SSLEOFError as error:
            raise BrokenPipeError(errno.EPIPE, str(error)) from None


class HttpClient:
    """Posts requests to the URL in ``--to``. Instances are thread-safe.

    Args:
        options: The arguments of ``z4 push``.

    Raises:
        CommandError: If a TLS file or the proxy in the environment is invalid.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        # Its warnings quote the URL with the query string.
        logging.getLogger("urllib3").setLevel(logging.ERROR)

        self._url, self._headers = _split_credentials(options.to, "authorization")
        self.credentials = list(self._headers.values())
        """The ``Authorization`` header value built from the URL's user name and password, or an empty
        list.
        """
        self._headers |= {"user-agent": f"z4-push/{RELEASE}", "accept-encoding": "gzip, deflate"}
        self._timeout_s = options.request_timeout.total_seconds()

        proxy = _find_proxy(self._url)
        self.redactor = Redactor([options.to, proxy], hide_paths=True)
        """The redactor that removes the credentials of the URL and of the proxy from error messages."""

        settings = {"maxsize": options.concurrency, "retries": False, "ssl_context": _load_tls(options)}
        try:
            proxy, proxy_headers = _split_credentials(proxy, "proxy-authorization")
            self._pool: urllib3.PoolManager
            if proxy:
                self._pool = urllib3.ProxyManager(proxy, proxy_headers=proxy_headers, **settings)
            else:
                self._pool = urllib3.PoolManager(**settings)
        except ValueError:
            raise CommandError(
                "invalid proxy in the environment (example: HTTPS_PROXY=http://proxy:3128)", USAGE
            ) from None

    def post(self, body: bytes, headers: Mapping[str, str], max_bytes: int) -> Response:
        """Post `body`, and read at most `max_bytes` of the response. Header names must be in lowercase.

        A redirect is followed only if it keeps the method and the origin, so credentials reach no other host.

        Raises:
            Unreachable: If the endpoint has not received the request.
            HTTPError: If it may have received the request, but there is no response.
        """
        url = self._url
        deadline_s = time.monotonic() + self._timeout_s
        for _ in range(_MAX_REDIRECTS + 1):
            timeout_s = max(deadline_s - time.monotonic(), _MIN_TIMEOUT_S)
            raw = self._request(url, body, headers, timeout_s)
            response = _read_response(raw, max_bytes, deadline_s)

            # Only these two redirects keep the method and the body.
            if response.status not in (307, 308) or "location" not in response.headers:
                break
            try:
                url = urljoin(url, response.headers["location"])
            except ValueError:
                break
            if not _is_same_origin(url, self._url):
                break
        return response

    def _request(
        self, url: str, body: bytes, headers: Mapping[str, str], timeout_s: float
    ) -> urllib3.BaseHTTPResponse:
        # urllib3 raises the same errors before and after it has connected, but reads the body only afterward.
        has_connected = False

        def read_body() -> Iterator[bytes]:
            nonlocal has_connected
            has_connected = True
            yield body

        try:
            return self._pool.request(
                "POST",
                url,
                body=read_body(),
                headers={**self._headers, **headers, "content-length": str(len(body))},
                timeout=urllib3.Timeout(total=timeout_s),
                redirect=False,
                preload_content=False,
            )
        except HTTPError as problem:
            if not has_connected or _is_tls_alert(problem):
                raise Unreachable(str(problem)) from None
            raise


def _is_tls_alert(problem: HTTPError) -> bool:
    """Return True for an alert. With TLS 1.3, the rejection of a client certificate follows the request."""
    causes = (cause for cause in problem.args if isinstance(cause, ssl.SSLError))
    return any("_ALERT_" in (cause.reason or "") for cause in causes)


def _is_same_origin(url: str, other_url: str) -> bool:
    parts = urlsplit(url)
    other_parts = urlsplit(other_url)
    return parts.scheme == other_parts.scheme and parts.netloc == other_parts.netloc


def _read_response(raw: urllib3.BaseHTTPResponse, max_bytes: int, deadline_s: float) -> Response:
    """Return an HTTP response with at most `max_bytes` of its body.

    A body that is too large, too slow or corrupt is marked as incomplete instead of raising an error, because
    only the status code determines the outcome of the task.
    """
    body = b""
    is_complete = False
    with suppress(HTTPError):
        while not is_complete and len(body) <= max_bytes and time.monotonic() < deadline_s:
            # One extra byte reveals that the body exceeds the limit.
            chunk = raw.read1(max_bytes + 1 - len(body), decode_content=True)
            body += chunk
            is_complete = not chunk

    # A connection with unread data cannot be reused.
    if not is_complete:
        raw.close()
    raw.release_conn()
    return Response(raw.status, raw.headers, body, is_complete)


def _split_credentials(url: str, header: str) -> tuple[str, dict[str, str]]:
    """Return `url` without its user name and password, and a Basic authentication header for them.

    The header is named `header`. If the URL has no user name, the dictionary is empty.
    """
    parts = urlsplit(url)
    if parts.username is None:
        return url, {}

    credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    token = b64encode(credentials).decode()

    _userinfo, _, host_and_port = parts.netloc.rpartition("@")
    plain_url = parts._replace(netloc=host_and_port).geturl()
    return plain_url, {header: f"Basic {token}"}


def _find_proxy(url: str) -> str:
    """Return the URL of the proxy that the environment selects for `url`, or an empty string."""
    parts = urlsplit(url)
    proxies = getproxies()
    proxy = proxies.get(parts.scheme) or proxies.get("all")
    if not proxy or proxy_bypass(parts.netloc):
        return ""
    return proxy if "://" in proxy else f"http://{proxy}"


def _load_tls(options: argparse.Namespace) -> ssl.SSLContext:
    """Return the TLS settings for the endpoint, or raise `CommandError` if a file is invalid."""
    if options.endpoint_key and not options.endpoint_cert:
        raise CommandError("--endpoint-key requires --endpoint-cert", USAGE)

    flags = "--endpoint-ca"  # An error names the flags of the files that are being loaded.
    try:
        context = ssl.create_default_context(cafile=options.endpoint_ca)
        context.sslsocket_class = _TlsSocket
        # This flag rejects the CAs that OpenSSL creates by default, even in the system's trust store.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if options.endpoint_cert:
            flags = "--endpoint-cert or --endpoint-key"
            context.load_cert_chain(options.endpoint_cert, options.endpoint_key, password="")
    except OSError as problem:
        raise CommandError(f"cannot load {flags}: {problem.strerror}", USAGE) from None
    return context
