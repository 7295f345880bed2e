"""Swarm testing: each seed selects its own topology, timings and subset of faults.

Enabling every fault in every run would hide the bugs that appear only when one fault persists on its own.
"""

from dataclasses import dataclass, fields
from random import Random

from raftcore.core.config import CoreConfig
from raftcore.replica import ReplicaLimits

ELECTION_TIMEOUT_US = 200_000
HEARTBEAT_INTERVAL_US = 60_000
STALL_TIMEOUT_US = 5 * ELECTION_TIMEOUT_US
CLOCK_RATES_PPM = (850_000, 1_180_000)
"""The minimum and maximum rate of a skewed clock, in clock microseconds per second of virtual time."""
_PROBABILITIES = ("loss", "duplication", "slow_sync", "snapshot_loss", "sync_failure", "install_crash")
"""The fields of `Faults` that give the probability that one operation goes wrong."""


@dataclass(slots=True)
class Faults:
    """The faults to inject in one simulation run.

    Intervals are means, in microseconds of virtual time. An interval of 0 disables the fault.
    """

    loss: float = 0.0
    duplication: float = 0.0
    reordering: bool = False
    delay_us: int = 300
    slow_links: float = 0.0
    """The fraction of the connections between hosts whose latency is fifty times the usual value."""
    one_frame_per_message: bool = False
    partition_interval_us: int = 0
    one_way: bool = False
    crash_interval_us: int = 0
    crash_all: bool = False
    pause_interval_us: int = 0
    sync_us: int = 300
    slow_sync: float = 0.0
    clock_skew: bool = False
    membership_interval_us: int = 0
    transfer_interval_us: int = 0
    compaction_interval_us: int = 0
    snapshot_loss: float = 0.0
    """The probability that a snapshot cannot be created, or is deleted before it is downloaded."""
    small_limits: bool = False
    slow_apply: bool = False
    sync_failure: float = 0.0
    """The probability that a sync fails, which kills the process."""
    install_crash: float = 0.0
    """The probability that the process crashes at each step of a snapshot installation."""
    single_iterations: bool = False
    """Whether a host handles other events between consecutive calls of `Replica.take_actions`."""
    bit_flip_interval_us: int = 0
    truncation_interval_us: int = 0
    lost_file_interval_us: int = 0
    """The mean time between losses of a log file, in microseconds of virtual time.

    Like bit flips and truncations, this fault damages synced data. Only a minority of the hosts is damaged at
    a time.
    """

    stall_interval_us: int = 0
    """The mean time between hangs of a host's disk or state machine, in microseconds of virtual time."""

    def calm(self) -> None:
        """Disable the faults that could prevent the cluster from making progress."""
        for field in fields(self):
            if field.name.endswith("_interval_us") or field.name in _PROBABILITIES:
                setattr(self, field.name, 0)

        self.reordering = False
        self.slow_links = 0.0
        self.delay_us = min(self.delay_us, 1_000)

    def __str__(self) -> str:
        """List the settings that differ from their defaults."""
        defaults = Faults()
        settings = []
        for field in fields(self):
            value = getattr(self, field.name)
            if value != getattr(defaults, field.name):
                settings.append(f"{field.name}={value}")
        return ", ".join(settings) or "none"


FAULT_NAMES = tuple(field.name for field in fields(Faults))


@dataclass(slots=True)
class Swarm:
    """The randomly chosen configuration of one simulation run: cluster size, faults, limits and client
    load.
    """

    voter_count: int
    faults: Faults
    core: CoreConfig
    limits: ReplicaLimits
    duration_us: int
    command_interval_us: int
    apply_delay_us: int = 0


def choose(rng: Random, duration_us: int, *, damages_logs: bool = False, stalls: bool = False) -> Swarm:
    """Generate a random simulation configuration from ``rng``.

    Args:
        rng: The random number generator of the seed.
        duration_us: How long faults are injected, in microseconds of virtual time.
        damages_logs: Whether faults may damage the synced part of logs.
        stalls: Whether disks and state machines hang.
    """

    def maybe(chance: float) -> bool:
        return rng.random() < chance

    # The order of the random draws determines the configuration of every seed.
    faults = Faults(
        loss=rng.uniform(0.005, 0.2) if maybe(0.4) else 0.0,
        duplication=rng.uniform(0.01, 0.3) if maybe(0.4) else 0.0,
        reordering=maybe(0.5),
        delay_us=rng.choice((100, 300, 1_000, 5_000, 15_000)),
        slow_links=rng.uniform(0.1, 0.4) if maybe(0.2) else 0.0,
        one_frame_per_message=maybe(0.3),
        partition_interval_us=rng.choice((300_000, 800_000)) if maybe(0.5) else 0,
        one_way=maybe(0.5),
        crash_interval_us=rng.choice((150_000, 500_000, 1_500_000)) if maybe(0.5) else 0,
        crash_all=maybe(0.3),
        pause_interval_us=rng.choice((300_000, 1_000_000)) if maybe(0.3) else 0,
        sync_us=rng.choice((50, 300, 2_000, 10_000)),
        slow_sync=rng.uniform(0.01, 0.1) if maybe(0.3) else 0.0,
        clock_skew=maybe(0.3),
        membership_interval_us=rng.choice((100_000, 300_000, 800_000)),
        transfer_interval_us=rng.choice((200_000, 800_000)) if maybe(0.3) else 0,
        compaction_interval_us=rng.choice((50_000, 300_000)),
        snapshot_loss=rng.uniform(0.05, 0.5) if maybe(0.4) else 0.0,
        small_limits=maybe(0.4),
        slow_apply=maybe(0.3),
        sync_failure=rng.uniform(0.0005, 0.01) if maybe(0.3) else 0.0,
        install_crash=0.3 if maybe(0.5) else 0.0,
        single_iterations=maybe(0.3),
    )
    if damages_logs:
        faults.bit_flip_interval_us = rng.choice((0, 300_000, 1_500_000))
        faults.truncation_interval_us = rng.choice((0, 300_000, 1_500_000))
        faults.lost_file_interval_us = rng.choice((0, 300_000, 1_500_000))
    if stalls:
        faults.stall_interval_us = rng.choice((500_000, 2_000_000))

    small = faults.small_limits
    core = CoreConfig(
        election_timeout_us=ELECTION_TIMEOUT_US,
        heartbeat_interval_us=HEARTBEAT_INTERVAL_US,
        stall_timeout_us=STALL_TIMEOUT_US,
        max_inflight_messages=rng.choice((1, 2, 8)) if small else 64,
        max_inflight_bytes=rng.choice((200, 2_000, 1 << 20)) if small else 8 << 20,
        max_append_bytes=rng.choice((1, 200, 2_000)) if small else 1 << 20,
        max_uncommitted_bytes=rng.choice((50, 500, 5_000)) if small else 64 << 20,
        max_tail_bytes=rng.choice((1, 300, 3_000)) if small else 64 << 20,
        max_committed_bytes=rng.choice((1, 300, 3_000)) if small else 8 << 20,
        max_promote_lag=rng.choice((1, 20)),
        commit_delay_us=rng.choice((0, 1_000, 10_000, 10_000)),
    )
    limits = ReplicaLimits(
        max_queued_commands=20 if small else 100_000,
        max_group_commands=rng.choice((1, 3, 50)),
        max_rounds_in_flight=rng.choice((1, 2, 4)),
        max_unapplied_bytes=rng.choice((1, 1_000)) if small else 64 << 20,
        max_apply_bytes=rng.choice((1, 500)) if small else 8 << 20,
        undecided_wait_us=3 * ELECTION_TIMEOUT_US,
    )

    return Swarm(
        voter_count=rng.choice((1, 3, 3, 3, 5, 5)),
        faults=faults,
        core=core,
        limits=limits,
        duration_us=duration_us,
        command_interval_us=rng.choice((5_000, 20_000, 50_000)),
        apply_delay_us=rng.choice((0, 2_000, 20_000, 20_000)),
    )
