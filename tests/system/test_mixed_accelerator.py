"""Peers with and without the C accelerator form one cluster and reach the same state."""

from __future__ import annotations

from datetime import timedelta
from itertools import islice
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.system.peers import FaultyCluster
from z4sql.client import Client, NewTask
from z4sql.tasks import accelerator
from z4sql.tasks.accelerator.build import LIBRARY

pytestmark = pytest.mark.system


@pytest.mark.skipif(accelerator.load(LIBRARY)[0] is None, reason="needs `make accelerator`")
@pytest.mark.parametrize("switches", [("on", "off", "on"), ("off", "on", "off")], ids="-".join)
@pytest.mark.scenario_after(1)
def test_check_reports_equal_states_in_a_mixed_cluster(tmp_path: Path, switches: tuple[str, ...]) -> None:
    options = [{}, {"priority": 3}, {"limit_key": "api"}, {"delay": timedelta(milliseconds=5)}]
    metadata = {"name": 'Zoë "\\\n\U0001f980'}
    tasks = [NewTask("mail", metadata=metadata, payload=b"%d" % at, **options[at % 4]) for at in range(80)]
    cluster = FaultyCluster(tmp_path)
    try:
        for peer, switch in zip(cluster.members, switches, strict=True):
            peer.environment[accelerator.SWITCH] = switch
        cluster.form()
        for peer, switch in zip(cluster.members, switches, strict=True):
            assert ('"C accelerator"' in peer.log_text()) == (switch == "on")
        address = cluster.members[0].service_address
        with Client(address) as client:
            client.create_many(tasks)
            with client.consume("mail") as deliveries:
                for delivery in islice(deliveries, len(tasks)):
                    assert delivery.task.metadata == metadata
                    delivery.ack()
        checked = run_cli("z4t", "-t", address, "-timeout", "30", "check")
        assert checked.returncode == 0 and checked.stderr == "", checked
    finally:
        cluster.stop()
