"""Tests for the Host, Origin and CORS checks on requests from browsers."""

from __future__ import annotations

import asyncio

import pytest
from starlette.responses import PlainTextResponse
from starlette.types import Message, Scope

from z4sql.web.cors import OriginCheck

pytestmark = pytest.mark.fast

TOOLS = "https://tools.example"


def ask(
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
def test_without_credentials_only_a_peers_own_names_are_served(host: str, status: int) -> None:
    assert ask("GET", {"host": host})[0] == status
    assert ask("POST", {"host": host})[0] == status
    assert ask("POST", {"host": host}, guarded=True)[0] == 200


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
def test_calls_come_from_a_peers_own_pages_and_from_those_that_a_setting_names(
    headers: dict[str, str], status: int
) -> None:
    for guarded in (False, True):
        assert ask("POST", {"host": "localhost:6355", **headers}, guarded=guarded)[0] == status


def test_links_from_other_sites_open_a_page() -> None:
    assert ask("GET", {"host": "localhost:6355", "sec-fetch-site": "cross-site"})[0] == 200


@pytest.mark.parametrize("place", ["peer1.internal", "peer1.internal:443"])
def test_a_page_behind_a_proxy_that_takes_off_the_tls_is_the_peers_own(place: str) -> None:
    assert ask("POST", {"host": place, "origin": "https://peer1.internal"})[0] == 200


def test_only_named_pages_learn_from_a_preflight_that_they_may_call() -> None:
    asked = {
        "host": "localhost:6355",
        "access-control-request-method": "POST",
        "access-control-request-headers": "authorization,connect-protocol-version,content-type,if-none-match",
        "access-control-request-private-network": "true",
    }
    status, headers = ask("OPTIONS", {**asked, "origin": TOOLS})
    assert status == 200
    assert headers["access-control-allow-origin"] == TOOLS
    assert headers["access-control-allow-private-network"] == "true"
    status, headers = ask("OPTIONS", {**asked, "origin": "http://attacker.example"})
    assert status == 403
    assert not any(name.startswith("access-control") for name in headers)


def test_where_no_page_is_named_nothing_is_said_of_other_origins() -> None:
    own = {"host": "localhost", "origin": "http://localhost", "access-control-request-method": "POST"}
    for method in ("GET", "POST", "OPTIONS"):
        status, headers = ask(method, own, origins=())
        assert status == 200
        assert not any(name == "vary" or name.startswith("access-control") for name in headers)


def test_answers_can_be_read_by_named_pages_only() -> None:
    headers = ask("POST", {"host": "localhost", "origin": TOOLS})[1]
    assert headers["access-control-allow-origin"] == TOOLS
    assert "access-control-allow-origin" not in ask("GET", {"host": "localhost"})[1]
