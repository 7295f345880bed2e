"""Tests fault injection into a member whose service address is not known yet."""

import sys
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.system.support.peers import FaultyCluster, info_of
from tests.waiting import wait_for
from z4sql.cli.base.errors import UNAVAILABLE

pytestmark = [pytest.mark.system, pytest.mark.failover]

_UNREGISTERED_SERVER = """
import asyncio
from z4sql.cli.z4 import main
from z4sql.server.cluster.registration import Registration

Registration.run = lambda self: asyncio.Event().wait()
main(["server"])
"""
"""A program that runs a peer which stays in the short period between joining and registering its address."""


def test_member_is_unavailable_for_faults_until_it_registers_its_address(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as cluster:
        first, second = cluster.members
        for peer in cluster.members:
            peer.environment["Z4_FAULT_INJECTION"] = "true"
        server, second.program = second.program, [sys.executable, "-c", _UNREGISTERED_SERVER]
        cluster.start_joining()
        cluster.leader()
        fault = ("z4t", "-t", first.service_address, "fault")

        rejected = run_cli(*fault, "grpc", "off", second.name)
        assert rejected.returncode == UNAVAILABLE and second.name in rejected.stderr, rejected
        assert run_cli(*fault, "clear").returncode == 0

        second.kill()
        second.program = server
        cluster.revive()
        wait_for(lambda: run_cli(*fault, "grpc", "off", second.name).returncode == 0)
        assert wait_for(lambda: info_of(second)).faults
