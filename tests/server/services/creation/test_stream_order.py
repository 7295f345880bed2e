"""Tests that the creates of one stream keep their order through any peer and across leadership transfers."""

from collections.abc import Callable
from random import Random

import grpc
import pytest

from tests.clusters import three_peers  # noqa: F401
from tests.server.rpc.plain_calls import call
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_follower_delay]

SAME_TIME = {"seconds": 4_000_000_000}
"""The delivery time of all tasks, so that their IDs sort in the order of their creation."""


def is_leader(channel: grpc.Channel, name: str) -> bool:
    def find_leader() -> str:
        return pb.ClusterInfo.FromString(call(channel, "Admin/GetClusterInfo", b"")).leader_id

    return wait_for(find_leader, "a leader") == name


def stream(channel: grpc.Channel, rpc: Rpc, on_response: Callable[[int], None]) -> list[str]:
    """Create 400 tasks of very different sizes on one stream, and return their IDs."""
    random, is_batch = Random(1), rpc is Rpc.CREATE_TASKS_STREAM
    requests = []
    for number in range(400):
        task = pb.CreateTaskRequest(
            namespace="ordered",
            deliver_at=SAME_TIME,
            payload=bytes(random.choice((0, 0, 0, 0, 5_000, 300_000))),
            request_id=f"{number} {Random().random()}",
        )
        requests.append(pb.CreateTasksRequest(tasks=[task], request_id=task.request_id) if is_batch else task)
    ids = []
    encoded = (request.SerializeToString() for request in requests)
    for data in channel.stream_stream(rpc)(encoded, timeout=2 * HANG_TIMEOUT_S):
        if is_batch:
            (result,) = pb.CreateTasksResponse.FromString(data).results
            assert not result.status, result.message
            ids.append(result.task_id)
        else:
            response = pb.TaskStreamResponse.FromString(data)
            assert not response.status, response.message
            ids.append(response.task.id)
        on_response(len(ids))
    assert len(ids) == len(requests)
    return ids


@pytest.mark.parametrize("rpc", [Rpc.CREATE_TASK_STREAM, Rpc.CREATE_TASKS_STREAM], ids=["tasks", "batches"])
@pytest.mark.parametrize(
    ("first_leader", "later_leaders"),
    [(1, ()), (0, (1,)), (1, (0, 2, 0))],
    ids=["follower", "loses leadership", "gains and loses leadership"],
)
def test_creates_of_a_stream_keep_their_order(
    cluster: LocalCluster, rpc: Rpc, first_leader: int, later_leaders: tuple[int, ...]
) -> None:
    with grpc.insecure_channel(cluster.peers[0].service_address) as channel:

        def move_leader(index: int) -> None:
            if not is_leader(channel, name := cluster.peers[index].name):
                call(channel, "Admin/MoveLeader", pb.MoveLeaderRequest(member_id=name))

        def on_response(count: int) -> None:
            if count % 100 == 50 and count // 100 < len(later_leaders):
                move_leader(later_leaders[count // 100])

        move_leader(first_leader)
        ids = stream(channel, rpc, on_response)
    assert ids == sorted(set(ids))
