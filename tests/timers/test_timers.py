"""Tests that every listed timer exists, and that a process has its real value only on request."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.timers.sitecustomize import ELECTION, TIMERS, VARIABLE
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.real_timers("outage")]

PRINT_VALUES = """
import importlib, inspect, sys

for argument in sys.argv[1:]:
    module_name, attribute = argument.split(":")
    module = importlib.import_module(module_name)
    class_name, _, name = attribute.rpartition(".")
    if class_name:
        print(inspect.signature(getattr(module, class_name)).parameters[name].default)
    else:
        print(getattr(module, name))
"""

LATE_SERVER = """
import asyncio, collections, os, sys
from raftcore.cluster import placement
from raftcore.core.messages import Vote
from raftcore.host.loop import HostLoop
from raftcore.host.replicas import Replicas
from z4sql.cli.z4 import main
from z4sql.server import config

config._MAX_ELECTION_TIMEOUT = "1h"
plan_creations = placement._creations
create = Replicas._create
receive = HostLoop.receive
vote_requested = collections.defaultdict(asyncio.Event)

def plan_creations_for_two(shard, desired, observed, hosts):
    if len(observed.first.voters) == 2:
        yield from plan_creations(shard, desired, observed, hosts)

def receive_and_report_votes(loop, messages, source):
    receive(loop, messages, source)
    for message in messages:
        if isinstance(message, Vote):
            vote_requested[message.shard].set()

async def create_late(replicas, created, parent):
    await vote_requested[created.shard].wait()
    await create(replicas, created, parent)

if os.environ["Z4_BOOTSTRAP_CLUSTER"] == "true":
    placement._creations = plan_creations_for_two
else:
    HostLoop.receive = receive_and_report_votes
    Replicas._create = create_late
sys.argv = ["z4", "server"]
sys.exit(main())
"""
"""A peer whose new shards wait for a follower, which then misses the first request for its vote."""


def test_new_shard_elects_a_leader_although_the_election_timeout_is_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(tmp_path, free_ports(2), sql=False) as cluster:
        for peer in cluster.peers:
            monkeypatch.setattr(peer, "command", lambda: [sys.executable, "-c", LATE_SERVER])
            peer.environment["Z4_ELECTION_TIMEOUT"] = "1h"
        cluster.form()

        with Client(cluster.peers[0].service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
            client.keys.set("key", b"value")
            assert client.keys.get("key").value == b"value"


def test_child_process_has_the_real_value_of_only_the_requested_timer() -> None:
    timers = [(name, timer) for name in TIMERS for timer in TIMERS[name]]
    arguments = [f"{timer.module}:{timer.attribute}" for _, timer in timers]
    # Only the peers of a cluster without elections have that timer changed.
    environment = os.environ | {VARIABLE: f"{os.environ[VARIABLE]} {ELECTION}"}

    command = [sys.executable, "-c", PRINT_VALUES, *arguments]
    output = subprocess.check_output(command, env=environment, text=True)

    values = output.split()
    real = {name for (name, timer), value in zip(timers, values, strict=True) if value != str(timer.value)}
    assert real == {"outage"}
