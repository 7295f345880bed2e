"""Tests for the Host, Origin and CORS checks on requests from browsers."""

import asyncio

import pytest
from starlette.responses import PlainTextResponse
from starlette.types import Message, Scope

from z4sql.server.web.cors import OriginCheck

TOOLS = "https://tools.example"


def send_request(
    method: str, headers: dict[str, str], *, guarded: bool = False, origins: tuple[str, ...] = (TOOLS,)
) -> tuple[int, dict[str, str]]:
    """Return the response's status and headers. The status is 200 if the application was reached."""
    check = OriginCheck(PlainTextResponse("reached"), origins, None if guarded else ["peer1.internal"])
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.request"}

    async def send(message: Message) -> None:
        sent.append(message)

    scope: Scope = {
        "type": "http",
        "method": method,
        "path": "/",
        "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
    }
    asyncio.run(check(scope, receive, send))
    return sent[0]["status"], {name.decode(): value.decode() for name, value in sent[0]["headers"]}


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:6355", 200),
        ("LOCALHOST", 200),
        ("z4.localhost:6355", 200),
        ("127.0.0.1:6355", 200),
        ("10.1.2.3", 200),
        ("[::1]:6355", 200),
        ("[fe80::1]", 200),
        ("peer1.internal:6355", 200),
        ("Peer1.Internal.", 200),
        ("tools.example", 200),
        ("attacker.example:6355", 421),
        ("localhost.attacker.example", 421),
        ("127.0.0.1.attacker.example", 421),
        ("peer1.internal.attacker.example", 421),
        ("attacker.example:127.0.0.1", 421),
        ("localhost@attacker.example", 421),
        ("[::1].attacker.example", 421),
        ("[attacker.example]", 421),
    ],
)
def test_only_own_host_names_are_served_when_authentication_is_disabled(host: str, status: int) -> None:
    assert send_request("GET", {"host": host})[0] == status
    assert send_request("POST", {"host": host})[0] == status
    assert send_request("POST", {"host": host}, guarded=True)[0] == 200


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://localhost:6355"}, 200),
        ({"origin": "http://localhost:6355", "sec-fetch-site": "same-origin"}, 200),
        ({"origin": TOOLS, "sec-fetch-site": "cross-site"}, 200),
        ({"origin": "http://localhost:8000", "sec-fetch-site": "same-site"}, 403),
        ({"origin": "http://attacker.example"}, 403),
        ({"origin": "http://attacker.example/localhost:6355"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": ""}, 403),
        ({"sec-fetch-site": "cross-site"}, 403),
        ({"sec-fetch-site": "same-site"}, 403),
    ],
)
def test_post_is_allowed_only_from_same_or_configured_origin(headers: dict[str, str], status: int) -> None:
    for guarded in (False, True):
        assert send_request("POST", {"host": "localhost:6355", **headers}, guarded=guarded)[0] == status


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_other_cross_site_writes_are_rejected(method: str) -> None:
    assert send_request(method, {"host": "localhost:6355", "sec-fetch-site": "cross-site"})[0] == 403


def test_cross_site_get_is_allowed() -> None:
    assert send_request("GET", {"host": "localhost:6355", "sec-fetch-site": "cross-site"})[0] == 200


@pytest.mark.parametrize("origin_host", ["peer1.internal", "peer1.internal:443"])
def test_https_origin_behind_tls_terminating_proxy_is_same_origin(origin_host: str) -> None:
    assert send_request("POST", {"host": origin_host, "origin": "https://peer1.internal"})[0] == 200


def test_preflight_succeeds_only_for_configured_origins() -> None:
    request = {
        "host": "localhost:6355",
        "access-control-request-method": "POST",
        "access-control-request-headers": "authorization,connect-protocol-version,content-type,if-none-match",
        "access-control-request-private-network": "true",
    }
    status, headers = send_request("OPTIONS", {**request, "origin": TOOLS})
    assert status == 200
    assert headers["access-control-allow-origin"] == TOOLS
    assert headers["access-control-allow-private-network"] == "true"
    status, headers = send_request("OPTIONS", {**request, "origin": "http://attacker.example"})
    assert status == 403
    assert not any(name.startswith("access-control") for name in headers)


def test_no_cors_headers_are_sent_when_no_origin_is_configured() -> None:
    own = {"host": "localhost", "origin": "http://localhost", "access-control-request-method": "POST"}
    for method in ("GET", "POST", "OPTIONS"):
        status, headers = send_request(method, own, origins=())
        assert status == 200
        assert not any(name == "vary" or name.startswith("access-control") for name in headers)


def test_allow_origin_header_is_sent_only_to_configured_origins() -> None:
    headers = send_request("POST", {"host": "localhost", "origin": TOOLS})[1]
    assert headers["access-control-allow-origin"] == TOOLS
    assert "access-control-allow-origin" not in send_request("GET", {"host": "localhost"})[1]
