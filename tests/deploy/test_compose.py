"""Tests the container image and ``docker-compose.yaml``, after `make test-compose` has built the image."""

import json
import os
import re
import shlex
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime

import grpc
import pymysql
import pytest

from tests.documents.pages import README
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

ENGINE = os.environ.get("CONTAINER_ENGINE", "")
pytestmark = [
    pytest.mark.client,
    pytest.mark.skipif(not ENGINE, reason="needs `make test-compose`, and Docker or podman-compose"),
]

PORTS = {"peer1": (6355, 3306), "peer2": (6455, 3307), "peer3": (6555, 3308)}
"""The documented service port and SQL port of each peer, on the host."""
DELIVER_AT = datetime(2099, 1, 1, tzinfo=UTC)


def run(*command: str) -> str:
    directory = os.environ["COMPOSE_DIRECTORY"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def compose(*arguments: str) -> str:
    return run(*shlex.split(os.environ["COMPOSE"]), *arguments)


def find_container(service: str) -> str:
    project = os.path.basename(os.environ["COMPOSE_DIRECTORY"])
    labels = (f"com.docker.compose.project={project}", f"com.docker.compose.service={service}")
    (container,) = run(ENGINE, "ps", "-aq", *(f"--filter=label={label}" for label in labels)).split()
    return container


def read_health(container: str) -> str:
    if ENGINE == "podman":
        # Podman runs health checks periodically only under systemd.
        subprocess.run([ENGINE, "healthcheck", "run", container], capture_output=True, check=False)
    (description,) = json.loads(run(ENGINE, "inspect", container))
    return description["State"]["Health"]["Status"]


def wait_for_health(status: str, *containers: str) -> None:
    for container in containers:
        wait_for(lambda one=container: read_health(one) == status, f"{container} is {status}")


def find_leader() -> str | None:
    """Return the name of the leader, once all three peers are voters."""
    with grpc.insecure_channel("127.0.0.1:6355") as channel:
        info = pb.ClusterInfo.FromString(
            channel.unary_unary(Rpc.GET_CLUSTER_INFO)(b"", timeout=HANG_TIMEOUT_S)
        )
    is_formed = len(info.members) == len(PORTS) and not any(shard.learner_ids for shard in info.shards)
    return info.leader_id if is_formed else None


def select_ids(port: int, namespace: str) -> list[str] | None:
    """Return the IDs of a namespace's tasks in a linearizable read, or None if SQL is not available yet."""
    with (
        suppress(pymysql.OperationalError),
        pymysql.connect(host="127.0.0.1", port=port, user="root", database="z4") as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute(
            "SELECT id FROM tasks WHERE namespace = %s AND deliver_at BETWEEN '2020-01-01' AND '2100-01-01'",
            [namespace],
        )
        return sorted(row[0] for row in cursor.fetchall())
    return None


@pytest.fixture
def containers() -> Iterator[dict[str, str]]:
    """Run the README's Compose command, and return the container of each peer."""
    try:
        compose(*re.search(r"(?m)^docker compose (.+)$", README.text)[1].split())
        yield {peer: find_container(peer) for peer in PORTS}
    finally:
        compose("down", "-v")


def test_tasks_survive_a_leader_kill_and_a_restart_of_all_containers(containers: dict[str, str]) -> None:
    wait_for_health("healthy", *containers.values())
    leader = wait_for(find_leader, "three voters")
    wait_for(lambda: select_ids(3306, "airline.depart"), "the tasks of the demo service")

    created: list[str] = []
    stopped = threading.Event()

    def produce() -> None:
        with Client(
            [f"127.0.0.1:{port}" for port, _ in PORTS.values()], rpc_timeout=HANG_TIMEOUT_S
        ) as client:
            while not stopped.wait(0.01):
                created.append(client.create("compose", deliver_at=DELIVER_AT))

    def wait_for_creates() -> None:
        count = len(created) + 50
        wait_for(lambda: len(created) >= count or producer.done(), "further creates")

    with ThreadPoolExecutor(1) as pool:
        producer = pool.submit(produce)
        try:
            wait_for_creates()
            run(ENGINE, "kill", containers[leader])
            wait_for_creates()
        finally:
            stopped.set()
        producer.result()

    run(ENGINE, "stop", *containers.values())
    first, *others = reversed(containers.values())
    run(ENGINE, "start", first)
    # A peer without a quorum is not ready.
    wait_for_health("unhealthy", first)
    run(ENGINE, "start", *others)
    wait_for_health("healthy", *containers.values())
    for peer, (_, port) in PORTS.items():
        found = wait_for(lambda port=port: select_ids(port, "compose"), f"SQL on {peer}")
        assert found == sorted(created)
