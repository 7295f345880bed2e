"""A row limit applies after the caller's grants and namespace filter, and every truncation is reported."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import grpc
import pytest

from tests.server.delivery.streams import Stream
from tests.server.services.tenant_peer import TOKENS, connect, post, start_peer
from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import PeerProcess
from z4sql.client import NewTask
from z4sql.proto import z4_pb2 as pb

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with start_peer(tmp_path_factory.mktemp("limits"), sql=True) as started:
        wait_for(lambda: post(started, "a", "v1/sql", {"query": "SELECT * FROM lanes"})[0] == 200, "SQL")
        yield started


def call(peer: PeerProcess, user: str, path: str, body: object = None) -> Any:
    status, text = post(peer, user, path, body)
    assert status == 200, text
    return json.loads(text)


def count(peer: PeerProcess, user: str, source: str) -> tuple[int, list[int]]:
    """Return the number of rows in `source`, and the codes of the query's warnings."""
    response = call(peer, user, "v1/sql", {"query": f"SELECT COUNT(*) FROM {source}"})
    return response["rows"][0][0], [warning["code"] for warning in response["warnings"]]


def test_leases_of_one_tenant_do_not_hide_those_of_another(peer: PeerProcess) -> None:
    for user, batches, size in (("a", 5, 1_000), ("b", 1, 1)):
        with connect(peer, user) as client:
            client.create_many([NewTask(f"{user}_jobs")] * batches * size)
        leased, request = 0, {"namespaces": [f"{user}_jobs"], "maxTasks": 1_000, "leaseMs": 3_600_000}
        while leased < batches * size:
            leased += len(call(peer, user, "z4.Queue/Lease", request)["deliveries"])
    assert count(peer, "b", "leases") == (1, [])
    assert count(peer, "a", "leases") == (5_000, [])
    assert count(peer, "root", "leases") == (5_000, [1265])
    for name, expected in (("b_jobs", 1), ("a_jobs", 5_000), ("b_none", 0)):
        assert count(peer, "root", f"leases WHERE namespace = '{name}'") == (expected, [])
    assert count(peer, "b", "leases WHERE namespace = 'a_jobs'") == (0, [])
    wait_for(lambda: count(peer, "root", "leases WHERE namespace LIKE 'b%'") == (1, []), "the pattern")
    own = call(peer, "b", "z4.Admin/GetRows", {"table": "leases", "namespace": "b_jobs"})
    assert (len(json.loads(own["rows"])), own["isTruncated"]) == (1, False)
    assert call(peer, "root", "z4.Admin/GetRows", {"table": "leases", "allowLarge": True})["isTruncated"]


def test_consumers_are_truncated_only_for_callers_that_select_too_many(peer: PeerProcess) -> None:
    with connect(peer, "a") as a, grpc.insecure_channel(peer.service_address) as channel, ExitStack() as held:
        a.create_many([NewTask(f"a_many{number}", delay=timedelta(days=1)) for number in range(198)])
        for user, name in [("a", "a_many*")] * 102 + [("b", "b_absent")]:
            token = (("authorization", f"Bearer {TOKENS[user]}"),)
            stream = held.enter_context(Stream(channel, "/z4.Queue/Consume", metadata=token))
            stream.send(pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=[name])))
            wait_for(lambda: stream.received, "the start of the stream")  # noqa: B023
        wait_for(lambda: count(peer, "a", "consumers") == (20_000, [1265]), "all consumers")
        wait_for(lambda: count(peer, "b", "consumers WHERE leases = 0") == (1, []), "one consumer")
        assert count(peer, "root", "consumers WHERE namespace = 'a_many7'") == (102, [])
        assert count(peer, "b", "consumers WHERE namespace LIKE 'b_a%'") == (1, [])
        assert len(call(peer, "a", "v1/overview")["notes"]) == 1
        assert call(peer, "b", "v1/overview")["notes"] == []


def test_quotas_table_shows_the_limits_that_a_user_may_read(peer: PeerProcess) -> None:
    with connect(peer, "root") as root:
        root.keys.set("b_q/1", b"x")
        root.quotas.set("b_q*", max_tasks=5, max_keys=7)
    query = {"query": "SELECT namespace, max_tasks, used_tasks, max_keys, used_keys, used_bytes FROM quotas"}
    assert call(peer, "b", "v1/sql", query)["rows"] == [["b_q*", 5, 0, 7, 1, None]]
    assert call(peer, "a", "v1/sql", query)["rows"] == []
