"""Simulation tests for cluster formation under random starts, crashes and disk losses.

The hosts must never form two clusters, and must form one whenever that is possible.
"""

import os
from collections.abc import Sequence

import pytest

from raftcore.host import joining
from raftcore.host.joining import ProbeResult, Step, next_step
from raftcore.transport.base import HostInfo
from tests.raftcore.host.joining_world import run
from tests.samples import first_seed

pytestmark = pytest.mark.slow

SEEDS = int(os.environ.get("JOIN_SEEDS", "60"))


@pytest.mark.randomized
def test_automatic_joining_never_forms_two_clusters() -> None:
    seeds = range(first_seed(), first_seed() + SEEDS)
    outcomes = {tuple(cluster.id for cluster in run(seed).clusters) for seed in seeds}
    assert len(outcomes) > 1, "every history was alike"


def without_unreachable_hosts(own: HostInfo, responses: Sequence[ProbeResult]) -> Step:
    return next_step(own, [response for response in responses if response.host is not None])


@pytest.mark.parametrize(
    ("name", "wrong"),
    [("next_step", without_unreachable_hosts), ("_find_misconfiguration", lambda own, responses: "")],
    ids=["the silent are left out", "lists may differ"],
)
def test_simulation_finds_two_clusters_when_a_joining_rule_is_removed(
    monkeypatch: pytest.MonkeyPatch, name: str, wrong: object
) -> None:
    monkeypatch.setattr(joining, name, wrong)
    with pytest.raises(AssertionError, match=r"seed \d+: two clusters"):
        for seed in range(500):
            run(seed)
