"""Tests that a call's timeout covers the search for the leader, whichever way the peers fail."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.client.failing_addresses import failing_address
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import AsyncClient, Client, OutcomeUnknown, Unavailable
from z4sql.client.connections.discovery import Discovery, Search
from z4sql.client.errors import Code
from z4sql.client.transports.base import AttemptFailed
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

KINDS = pytest.mark.parametrize("kind", [Client, AsyncClient])


async def create(client: Client | AsyncClient) -> str:
    if isinstance(client, Client):
        return await asyncio.to_thread(client.create, "timeouts")
    return await client.create("timeouts")


async def close(client: Client | AsyncClient) -> None:
    await (asyncio.to_thread(client.close) if isinstance(client, Client) else client.close())


async def fail_concurrently(client: Client | AsyncClient, timeout_s: float) -> list[BaseException | str]:
    """Create more tasks than can be in flight, and check that all of them end before a second timeout."""
    calls = asyncio.gather(*(create(client) for _ in range(4)), return_exceptions=True)
    # This timer uses `stall_free_clock`, so it does not count pauses of the machine.
    await asyncio.wait([calls], timeout=1.9 * timeout_s)
    assert calls.done()
    return calls.result()


@KINDS
@pytest.mark.parametrize("failure", ["refused", "black-holed", "frozen"])
@pytest.mark.usefixtures("stall_free_clock")
async def test_timeout_includes_the_search_and_the_wait_for_other_creates(
    kind: type[Client | AsyncClient], failure: str
) -> None:
    timeout_s = 2
    with ExitStack() as stack:
        client = kind(
            [stack.enter_context(failing_address(failure)) for _ in range(3)], rpc_timeout=timeout_s
        )
        errors = await fail_concurrently(client, timeout_s)
        await close(client)
    for error in errors:
        assert isinstance(error, Unavailable)
        assert ("z4 dev" in str(error), "TLS" in str(error)) == (failure == "refused", failure != "refused")


@KINDS
@pytest.mark.usefixtures("stall_free_clock")
async def test_timeout_applies_when_a_connected_peer_freezes(
    cluster: TestCluster, kind: type[Client | AsyncClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Discovery, "addresses", property(lambda self: self.endpoints))
    timeout_s = 2
    async with BreakingProxy(cluster.address) as proxy:
        client = kind(proxy.address, rpc_timeout=HANG_TIMEOUT_S)
        await create(client)
        # Only the calls that cannot succeed have a short timeout.
        (client._inline if isinstance(client, Client) else client)._sender._timeout_s = timeout_s
        proxy.drops_all = True
        errors = await fail_concurrently(client, timeout_s)
        await close(client)
    assert all(isinstance(error, OutcomeUnknown | Unavailable) for error in errors)


@pytest.mark.parametrize("cluster_id", ["", "known"])
def test_error_suggests_z4_dev_only_when_no_cluster_was_ever_reached(cluster_id: str) -> None:
    discovery = Discovery(["127.0.0.1:1"], cluster_id)
    refusal = AttemptFailed(Code.UNAVAILABLE, "refused", cause=ConnectionRefusedError())
    discovery.on_probe_failed("127.0.0.1:1", refusal)
    assert ("z4 dev" in str(discovery.search_error(1))) == (not cluster_id)


def test_unresponsive_endpoints_leave_time_for_the_last_one() -> None:
    search, remaining_s, probed = Search(Discovery(["a:1", "b:1", "c:1"])), 0.75, []
    while step := search.start_next(1.0, remaining_s):
        probed.append(step)
        remaining_s -= step[1]
        search.update({step[0]: AttemptFailed(Code.UNAVAILABLE, "timed out")})
    assert probed == [("a:1", 0.25), ("b:1", 0.25), ("c:1", 0.25)]
    assert search.is_decided and search.choice is None
