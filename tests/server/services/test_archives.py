"""Tests for the RPC that reads finished tasks."""

import grpc
import pytest

from tests.server.rpc.plain_calls import call
from z4sql.proto import z4_pb2 as pb
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


def test_omitted_tasks_neither_fill_a_page_nor_hide_later_ones(cluster: TestCluster) -> None:
    endings = ["ack", "ack", "dead", "ack", "result", "dead", "ack", "ack"]
    with grpc.insecure_channel(cluster.address) as channel:
        for ending in endings:
            cluster.client.create("finished", payload=ending.encode())
            response = call(channel, "Queue/Lease", pb.LeaseRequest(namespaces=["finished"], wait_ms=30_000))
            token = pb.LeaseResponse.FromString(response).deliveries[0].lease_token
            request = pb.SettleRequest(namespaces=["finished"])
            if ending == "dead":
                request.nacks.add(lease_token=token, dead=True)
            else:
                request.acks.add(lease_token=token, result=b"1" * (ending == "result"))
            call(channel, "Queue/Settle", request)

        def read_all(*, may_omit: bool) -> list[list[str]]:
            pages, page = [], pb.ReadFinishedResponse()
            while not page.is_end:
                request = pb.ReadFinishedRequest(
                    namespace="finished", after=page.after, page_size=2, may_omit_plain_done=may_omit
                )
                page = pb.ReadFinishedResponse.FromString(call(channel, "Archives/ReadFinished", request))
                pages.append([task.payload.decode() for task in page.tasks])
            return pages

        assert [ending for page in read_all(may_omit=False) for ending in page] == endings
        assert read_all(may_omit=True) == [["dead", "result"], ["dead"]]
