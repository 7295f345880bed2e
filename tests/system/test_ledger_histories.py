"""Tests that no task is lost, delivered early or leased twice at a time while peers fail.

Producers retry by request ID. Consumers ack, nack, extend, overrun their leases, abandon them or disconnect.
Peers are killed, suspended, drained and partitioned. `tests.system.support.ledger_checks` checks the recorded
history.

A failure prints its seed and saves the history. To replay it, run
``LEDGER_SEED=SEED pytest tests/system/test_ledger_histories.py -k NAME``.
"""

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.samples import first_seed
from tests.system.support.ledger import History
from tests.system.support.ledger_checks import violations
from tests.system.support.ledger_planted import PLANTED
from tests.system.support.ledger_run import FAULTS, LIMITS, PARTITIONS, judge, observe
from tests.system.support.peers import FaultyCluster, needs_root
from tests.system.support.seeds import chosen_seed

pytestmark = [
    pytest.mark.system,
    pytest.mark.real_follower_delay,
    pytest.mark.failover,
    pytest.mark.real_timers,
]

ROOT = Path(__file__).resolve().parents[2]
HERE = "tests/system/test_ledger_histories.py"
LONG_SEEDS = range(first_seed(), first_seed() + 4)


def seeds() -> list[int]:
    return [chosen_seed()] if "LEDGER_SEED" in os.environ else [*LONG_SEEDS]


def on_loopback(
    directory: Path, seed: int, faults: list[str], name: str, *, is_timed: bool = False
) -> History:
    replay = f"LEDGER_SEED={seed} pytest {HERE} -m '' -k {name}"
    print(f"seed {seed}; replay: {replay}")
    with FaultyCluster(directory, sql=True) as cluster:
        cluster.form()
        return judge(cluster, seed, faults, replay, directory, is_timed=is_timed)


@pytest.mark.randomized
def test_invariants_hold_after_a_kill_and_a_pause(tmp_path: Path) -> None:
    history = on_loopback(tmp_path, chosen_seed(), ["kill_leader", "pause_leader"], "a_kill_and_a_pause")
    assert len(history.deliveries) > 50, history.summary()


@pytest.mark.randomized
@pytest.mark.scenario
@pytest.mark.parametrize("seed", seeds())
def test_invariants_hold_under_many_faults(tmp_path: Path, seed: int) -> None:
    faults = random.Random(seed).choices(sorted(FAULTS), k=10)
    on_loopback(tmp_path, seed, faults, "many_faults", is_timed=True)


@pytest.mark.randomized
@pytest.mark.scenario
@pytest.mark.parametrize(
    ("defect", "rule"),
    [pytest.param(plant.__name__, rule, id=plant.__name__) for plant, rule in PLANTED.items()],
)
def test_checker_detects_an_injected_server_bug(tmp_path: Path, defect: str, rule: str) -> None:
    """The history checker reports the expected violation when the servers run with an injected bug.

    Up to five seeds are tried, because a run on a busy machine may not trigger the bug.
    """
    first = chosen_seed()
    for seed in range(first, first + 5):
        print(f"seed {seed}; replay: LEDGER_SEED={seed} pytest {HERE} -m '' -k {defect}")
        with FaultyCluster(tmp_path / str(seed), sql=True) as cluster:
            for peer in cluster.members:
                peer.program = [sys.executable, "-m", "tests.system.support.ledger_planted", defect]
            cluster.form()
            found = violations(*observe(cluster, seed, [], calm_s=3.0, min_deliveries=150), LIMITS)
        print("\n".join(found[:20]))
        if any(one.startswith(f"{rule}: ") for one in found):
            return
    pytest.fail(f"{defect} was not found; seeds {first} to {seed}")


@pytest.mark.randomized
@needs_root
@pytest.mark.root
@pytest.mark.scenario
@pytest.mark.parametrize("seed", seeds())
def test_invariants_hold_under_partitions(tmp_path: Path, seed: int) -> None:
    further_faults = random.Random(seed).choices(sorted(FAULTS | PARTITIONS), k=3)
    names = [*sorted(PARTITIONS), *further_faults]

    fresh = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    bridge = ["ip", "link", "add", "probe", "type", "bridge"]
    for program in ([*fresh, *bridge], ["nft", "--version"]):
        try:
            probe = subprocess.run(program, capture_output=True, text=True)
        except FileNotFoundError as error:
            pytest.skip(f"{error.filename} is not installed")
        if probe.returncode:
            pytest.skip(f"no network namespaces with bridges here: {probe.stderr.strip()}")

    # The history runs in new namespaces, in which it may cut the links between peers.
    actions = [
        sys.executable,
        "-m",
        "tests.system.support.ledger_run",
        str(seed),
        ",".join(names),
        str(tmp_path),
    ]
    done = subprocess.run([*fresh, *actions], cwd=ROOT, capture_output=True, text=True, check=False)
    print(done.stdout, f"replay: {' '.join([*fresh, *actions])}", sep="\n")
    assert done.returncode == 0, done.stdout + done.stderr
