"""Tests what SQL reports about the creates of clients that use plain gRPC or HTTP, on two real peers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import grpc
import httpx
import pytest
from google.protobuf.message import Message

from tests.sql_queries import query_replica
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports, is_serving_sql
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = pytest.mark.system

ROLES = {
    "root": 'roles = ["admin"]',
    "ada": 'roles = ["operate"]\nnamespaces = ["a.*"]',
    "bob": 'roles = ["read"]\nnamespaces = ["b.*"]',
}
TOKENS = {name: new_token() for name in ROLES}
USER_AGENT = "shop/5.2"


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sequence[PeerProcess]]:
    """Return a leader and a follower."""
    directory = tmp_path_factory.mktemp("producers")
    password = format_password_hashes(password_hashes("pw"))
    users = [
        f'[users.{name}]\n{roles}\ntokens = ["{token_hash(TOKENS[name]).hex()}"]\npasswords = ["{password}"]'
        for name, roles in ROLES.items()
    ]
    (directory / "access.toml").write_text("\n".join([f'peer_token = "{new_token()}"', *users]))

    with LocalCluster(directory, free_ports(2)) as cluster:
        for peer in cluster.peers:
            peer.environment["Z4_ACCESS_FILE"] = str(directory / "access.toml")
        cluster.start_joining()
        wait_for(lambda: all(is_serving_sql(peer.ports.sql) for peer in cluster.peers), "the SQL ports")
        sql = "SELECT role FROM members ORDER BY role"
        wait_for(lambda: select(cluster.peers[0], sql) == [("follower",), ("leader",)], "two voters")
        yield cluster.peers


def select(peer: PeerProcess, sql: str, user: str = "root") -> list[tuple[Any, ...]]:
    return query_replica(peer.ports.sql, sql, user=user, password="pw")


def call(peer: PeerProcess, rpc: Rpc, request: Message, user: str = "ada") -> grpc.StatusCode:
    """Send one message to a unary or streaming RPC, and return the status of the call."""
    metadata = [("authorization", f"Bearer {TOKENS.get(user, 'wrong')}")]
    with grpc.insecure_channel(peer.service_address, [("grpc.primary_user_agent", USER_AGENT)]) as channel:
        send = channel.stream_stream(rpc)
        try:
            list(send(iter([request.SerializeToString()]), timeout=HANG_TIMEOUT_S, metadata=metadata))
        except grpc.RpcError as error:
            return error.code()
    return grpc.StatusCode.OK


def post(peer: PeerProcess, body: object) -> int:
    """Call CreateTask with JSON, and return the HTTP status."""
    headers = {"authorization": f"Bearer {TOKENS['ada']}", "user-agent": USER_AGENT}
    url = f"http://{peer.service_address}{Rpc.CREATE_TASK}"
    return httpx.post(url, json=body, headers=headers, timeout=HANG_TIMEOUT_S).status_code


def create_with_every_rpc(peer: PeerProcess, namespace: str, metadata: dict[str, str]) -> int:
    """Request one task through each RPC and through HTTP, and return the number of requested tasks."""
    task = pb.CreateTaskRequest(namespace=namespace, metadata=metadata)
    batch = pb.CreateTasksRequest(tasks=[task])
    push = pb.PushTaskRequest(queue=namespace, metadata=metadata)
    requests: dict[Rpc, Message] = {
        Rpc.CREATE_TASK: task,
        Rpc.CREATE_TASK_ASYNC: task,
        Rpc.CREATE_TASK_STREAM: task,
        Rpc.CREATE_TASK_STREAM_ASYNC: task,
        Rpc.CREATE_TASKS: batch,
        Rpc.CREATE_TASKS_STREAM: batch,
        Rpc.PUSH: push,
        Rpc.PUSH_STREAM: push,
    }
    for rpc, request in requests.items():
        call(peer, rpc, request)
    post(peer, {"namespace": namespace, "metadata": metadata})
    return len(requests) + 1


def test_task_without_a_producer_header_has_the_address_and_the_user_agent(
    peers: Sequence[PeerProcess],
) -> None:
    count = sum(create_with_every_rpc(peer, "a.plain", {}) for peer in peers)

    # A forwarded call has the user agent of the peer, which lacks this prefix.
    columns = "created_by, producer_host, SUBSTRING_INDEX(producer_process, ' ', 1), producer_release"
    sql = f"SELECT {columns} FROM all_tasks WHERE namespace = 'a.plain'"
    wait_for(lambda: len(select(peers[0], sql)) == count, "the tasks")
    assert select(peers[0], sql) == [("ada", "127.0.0.1", USER_AGENT, None)] * count

    ((text,),) = select(peers[0], "SELECT explanation FROM all_tasks WHERE namespace = 'a.plain' LIMIT 1")
    assert f"by user ada from {USER_AGENT}" in text
    assert "on 127.0.0.1." in text
