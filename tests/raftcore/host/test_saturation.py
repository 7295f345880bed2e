"""Tests for how a follower counts and measures gaps between messages from its leader."""

from raftcore.core.messages import Heartbeat
from raftcore.core.types import Index, Instant, NodeId, ShardId, Term
from raftcore.host.metrics import HostUtilization
from tests.raftcore.core.cluster import CONFIG, START, core_of, recovered_of

BEAT_US = CONFIG.heartbeat_interval_us


def test_gaps_in_leader_contact_are_measured_and_counted_once() -> None:
    core = core_of(recovered_of(2, term=1))
    utilization = HostUtilization()
    now_us = START

    def run_iteration(after_us: int, *, had_contact: bool) -> None:
        nonlocal now_us
        now_us += after_us
        core.observe(Instant(now_us))
        utilization.record_contact_gap(core.state)
        if had_contact:
            core.step(Heartbeat(ShardId(1), NodeId(1), NodeId(2), Term(1), Index(0), 0))

    run_iteration(5 * BEAT_US, had_contact=True)
    # No gap is measured until a leader is known.
    assert (utilization.contact_gaps, utilization.contact_gap_us) == (0, 0)
    for _ in range(5):
        run_iteration(BEAT_US, had_contact=True)
    assert (utilization.contact_gaps, utilization.contact_gap_us) == (0, BEAT_US)
    run_iteration(2 * BEAT_US, had_contact=False)
    assert utilization.contact_gaps == 0
    for _ in range(3):
        run_iteration(1, had_contact=False)
    run_iteration(BEAT_US, had_contact=True)
    shares, utilization = utilization, utilization.finish(())
    assert (shares.contact_gaps, shares.contact_gap_us) == (1, 3 * BEAT_US + 3)
    run_iteration(BEAT_US, had_contact=True)
    assert (utilization.contact_gaps, utilization.contact_gap_us) == (0, BEAT_US)
    run_iteration(3 * BEAT_US, had_contact=True)
    assert (utilization.contact_gaps, utilization.contact_gap_us) == (1, 3 * BEAT_US)
