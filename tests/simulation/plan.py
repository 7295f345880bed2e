"""The settings and the actions of a run.

Each seed uses only a few kinds of faults and procedures, so that these occur repeatedly and in combination
(Groce et al., "Swarm Testing", 2012).
"""

from dataclasses import dataclass
from random import Random

# The names are methods of `Faults` and `Operator`. A name that is listed twice is chosen more often.
_DENSE_FAULTS = (
    *("kill", "kill", "cut_power", "restart", "restart", "freeze"),
    *("isolate", "cut_link", "reset_connections", "hang_disk"),
)
_PLAIN_FAULTS = (*_DENSE_FAULTS, "congest", "slow_disk")
_DENSE_PROCEDURES = (
    *("resize", "remove_and_add", "remove_and_add", "remove_and_replace", "replace_disk", "replace_machine"),
    *("move_peer", "move_peer", "move_all_peers", "move_leader"),
)
_PLAIN_PROCEDURES = (*_DENSE_PROCEDURES, "toggle_drain", "toggle_voters", "place_shard", "place_shard")
_ROUNDS = 3


@dataclass(frozen=True)
class Round:
    """A procedure of the operator, and the faults that accompany it."""

    procedure: str
    faults: tuple[str, ...]


@dataclass(frozen=True)
class Plan:
    """The input of a run. Scripted cases use the defaults."""

    seed: int = 0
    is_dense: bool = True
    """Whether every procedure has faults, which strike just after a peer has logged a step.

    The application then works only before and after the faults. A *plain* run has fewer faults, but
    continuous load, more kinds of procedures, and the periodic checks and rewrites of files.
    """
    peers: int = 3
    uses_join: bool = True
    """Whether the peers have ``Z4_JOIN``. Otherwise, the operator adds them."""
    election_timeout_s: int = 1
    has_short_log: bool = False
    """Whether logs are compacted within seconds, so that new replicas need snapshots."""
    max_append_bytes: int = 1 << 20
    """The size of a message with entries. With a small one, a short log replicates like a long one."""
    iteration_s: float = 0.0001
    sync_s: float = 0.001
    latency_s: float = 0.002
    formation_faults: tuple[str, ...] = ()
    rounds: tuple[Round, ...] = ()


def choose_plan(seed: int) -> Plan:
    """Return the plan of ``seed``. Multiples of five are plain, and all other seeds are dense."""
    rng, is_dense = Random(seed), seed % 5 != 0
    faults = rng.sample(_DENSE_FAULTS if is_dense else _PLAIN_FAULTS, 3)
    procedures = rng.sample(_DENSE_PROCEDURES if is_dense else _PLAIN_PROCEDURES, 3)

    def choose_faults(*counts: int) -> tuple[str, ...]:
        return tuple(rng.choices(faults, k=rng.choice(counts)))

    names = ["place_shard"] if rng.random() < 0.1 else []
    names += rng.choices(procedures, k=_ROUNDS)
    return Plan(
        seed=seed,
        is_dense=is_dense,
        peers=3 if is_dense else rng.choice((3, 3, 4)),
        uses_join=rng.random() < 0.8,
        election_timeout_s=1 if is_dense else rng.choice((1, 1, 1, 1, 2, 5)),
        has_short_log=rng.random() < 0.35,
        max_append_bytes=rng.choice((1, 300, 1 << 20, 1 << 20)),
        iteration_s=rng.choice((0.0001, 0.0005, 0.003)),
        sync_s=rng.choice((0.001, 0.005, 0.03)),
        latency_s=rng.choice((0.0002, 0.002, 0.01)),
        formation_faults=choose_faults(0, 0, 0, 0, 1, 2),
        rounds=tuple(Round(name, choose_faults(1, 2) if is_dense else choose_faults(0, 1)) for name in names),
    )
