"""Sends HTTP requests to a peer."""

import http.client
import json

from tests.waiting import HANG_TIMEOUT_S

JSON = {"content-type": "application/json"}


class HttpResponse:
    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        self.text = response.read().decode()

    @property
    def content(self) -> dict[str, object]:
        found = json.loads(self.text)
        assert isinstance(found, dict)
        return found


def send_http(
    port: int,
    path: str,
    body: object = None,
    headers: dict[str, str] | None = None,
    method: str = "",
) -> HttpResponse:
    """Send an HTTP request and return the response.

    ``body`` is bytes, an iterable of chunks, or a dict to send as JSON. The method defaults to GET without a
    body and to POST with one.
    """
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)
    try:
        sent = json.dumps(body).encode() if isinstance(body, dict) else body
        connection.request(
            method or ("GET" if body is None else "POST"),
            path,
            sent,  # type: ignore[arg-type]
            {**(JSON if body is not None else {}), **(headers or {})},
        )
        return HttpResponse(connection.getresponse())
    finally:
        connection.close()
