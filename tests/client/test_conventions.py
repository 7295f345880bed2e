"""Tests the conventions of the public API: its durations, its default consistency and its result types."""

from __future__ import annotations

import dataclasses
import inspect
import math
import re
from collections.abc import Iterator
from datetime import timedelta
from importlib import import_module
from typing import Any

import pytest

from tests.documents.python_reference import render_python
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import (
    AsyncClient,
    Client,
    ClusterInfo,
    WaitTimeout,
)
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

UNUSED_ADDRESS = "127.0.0.1:1"
HANG_TIMEOUT = timedelta(seconds=HANG_TIMEOUT_S)
CLIENT_PARTS = ("keys", "namespaces", "quotas", "schedules")


def list_public_names(name: str, value: object) -> Iterator[str]:
    """Yield `name`, the parameters of a function, and the public members of a class with their parameters."""
    yield name
    if inspect.isfunction(value) or inspect.ismethod(value):
        yield from (f"{name}:{parameter}" for parameter in inspect.signature(value).parameters)
    elif inspect.isclass(value):
        fields = getattr(value, "__annotations__", {})
        for member in {*dir(value), *fields}:
            if not member.startswith("_"):
                yield from list_public_names(f"{name}.{member}", getattr(value, member, None))
        if inspect.isfunction(value.__init__) and value.__init__.__doc__:
            yield from list_public_names(name, value.__init__)


def test_no_public_parameter_or_attribute_ends_in_a_unit_of_seconds() -> None:
    public = {
        name: getattr(package, name)
        for package in map(import_module, ("z4sql.app", "z4sql.client", "z4sql.testing"))
        for name in package.__all__
    }
    for client in (Client(UNUSED_ADDRESS), AsyncClient(UNUSED_ADDRESS)):
        public |= {kind.__name__: kind for kind in (type(getattr(client, part)) for part in CLIENT_PARTS)}
    names = {found for name, value in public.items() for found in list_public_names(name, value)}
    assert {"Client:rpc_timeout", "Client.wait:timeout", "Keys.set:ttl", "Task.deliver_at"} <= names
    assert sorted(name for name in names if name.endswith("_s")) == []
    # Only the reference knows the attributes that a constructor assigns, and the keys of `**options`.
    assert re.findall(r"^(?:- `| {4})\w+_s\b", "\n".join(render_python()), re.MULTILINE) == []


def test_every_timeout_accepts_a_timedelta(cluster: TestCluster) -> None:
    with Client(cluster.address, rpc_timeout=HANG_TIMEOUT) as client:
        task_id = client.create("durations")
        with pytest.raises(TimeoutError) as raised:
            client.wait("durations", task_id, timeout=timedelta(milliseconds=1))
        assert isinstance(raised.value, WaitTimeout)
        hour = timedelta(hours=1)
        with client.consume("durations", limit=1, attempt_timeout=hour) as deliveries:
            next(iter(deliveries)).ack("result")
        for timeout in (HANG_TIMEOUT, math.inf):
            assert client.wait("durations", task_id, timeout=timeout) == b"result"
        assert client.cancel_batch("durations", "batch", timeout=HANG_TIMEOUT) == 0
        assert client.change_tasks("durations", "purge", timeout=HANG_TIMEOUT) == 1
        assert client.namespaces.delete("durations", timeout=HANG_TIMEOUT) == 0


async def test_delivery_reports_the_duration_of_its_lease(cluster: TestCluster) -> None:
    async with cluster.async_client() as client, client.consume("leased") as deliveries:
        await client.create("leased")
        delivery = await anext(deliveries)
        await delivery.extend(timedelta(hours=1))
        assert delivery.lease == timedelta(hours=1)


def test_key_reads_are_linearizable_by_default(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    keys, connection = cluster.client.keys, cluster.client._connection
    call, stale_flags = connection.call, []

    def record(rpc: str, request: Any, *arguments: Any) -> Any:
        stale_flags.append(request.stale)
        return call(rpc, request, *arguments)

    monkeypatch.setattr(connection, "call", record)
    for options in ({}, {"linearizable": False}):
        assert keys.get("absent", **options) is None
        assert list(keys.list("absent", **options)) == []
    assert stale_flags == [False, False, True, True]


def test_cluster_info_is_a_data_class(cluster: TestCluster) -> None:
    info = cluster.client.cluster_info()
    assert dataclasses.is_dataclass(info) and isinstance(info, ClusterInfo)
    (member,) = info.members
    assert (member.id, member.service_address, member.voter) == (info.leader_id, cluster.address, True)
    assert info.shards and all(shard.member_ids == (member.id,) for shard in info.shards)
