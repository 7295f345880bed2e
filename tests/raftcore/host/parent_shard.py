"""Helpers for in-process clusters whose first shard can create a second shard."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from raftcore.cluster.partial_shards import ShardPlacement
from raftcore.cluster.placement import DesiredState
from raftcore.cluster.reconciler import Reconciler
from raftcore.core.config import CoreConfig
from raftcore.core.errors import MembershipError
from raftcore.core.membership import decode_membership, encode_membership
from raftcore.core.types import Entry, Index, Membership, NodeId, ShardId, Term
from raftcore.host.config import DefaultPolicy
from raftcore.host.host import Host
from raftcore.host.machine import TableMachine
from raftcore.host.shard_creation import CreatedShard
from raftcore.host.states import state_directory
from raftcore.storage.tables import MemoryTable
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST, call_leader, caught_up, config_of, is_leader, names
from tests.waiting import HANG_TIMEOUT_S, until

CHILD = ShardId(2)
STABLE = CoreConfig(election_timeout_us=5_000_000)
"""The configuration for tests that cause no failover, so that a pause of the machine causes none either."""
FAILOVER = CoreConfig()
"""The configuration for tests that wait for an election, or until a stopped host counts as unreachable."""


class Parent(TableMachine):
    """A test state machine that adds up the numbers in its commands.

    A command that starts with "b" creates a new shard instead.
    """

    created_shards: tuple[CreatedShard, ...] = ()
    terms: Mapping[Index, Term] = {}

    def apply(self, entries: Sequence[Entry]) -> list[list[bytes]]:
        self.terms = {entry.index: entry.term for entry in entries}
        return super().apply(entries)

    def command(self, data: bytes) -> bytes:
        if data[:1] == b"b":
            term = self.terms[self.applied]
            created = CreatedShard(ShardId(data[1]), self.applied, term, decode_membership(data[2:]))
            self.table.put(b"child%d" % created.shard, created.encode())
            self.created_shards = (*self.created_shards, created)
            return b""
        total = int(self.table.get(b"total") or 0) + int(data)
        self.table.put(b"total", b"%d" % total)
        return b"%d" % total

    def save(self) -> None:
        self.table.put(b"applied", b"%d" % self.applied)

    def load(self) -> Index:
        created = self.table.scan(b"child", b"childs")
        self.created_shards = tuple(CreatedShard.decode(value) for _, value in created)
        return Index(int(self.table.get(b"applied") or 0))


def create_child(membership: Membership, shard: ShardId = CHILD) -> bytes:
    return b"b" + bytes((shard,)) + encode_membership(membership)


def host_at(
    directory: Path, name: str, address: str, join: Sequence[str] = (), core: CoreConfig = STABLE
) -> Host:
    config = replace(config_of(directory / name), name=name, address=address, listen=address, core=core)
    config = replace(config, join=tuple(join))
    return Host(
        config, lambda shard, node: Parent(MemoryTable(state_directory(directory / name, shard, node)))
    )


def applied(directory: Path, shard: ShardId, node: NodeId) -> Index:
    """Return the applied index stored in the state directory of a stopped host."""
    machine = Parent(MemoryTable(state_directory(directory, shard, node)))
    try:
        return machine.open()
    finally:
        machine.close()


async def hand_over(hosts: Sequence[Host], heir: Host, shard: ShardId = FIRST) -> None:
    """Transfer leadership of ``shard`` to ``heir``, retrying until it is the leader."""
    name = heir.config.name
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while not is_leader(heir, shard):
            with suppress(MembershipError):
                await call_leader(hosts, lambda leader: leader.transfer_leadership(name, 5, shard), shard)


async def create(hosts: Sequence[Host]) -> Host:
    """Create the `CHILD` shard and return the host that is its leader."""
    await call_leader(
        hosts,
        lambda leader: leader.create_shard(create_child),
        is_done=lambda leader: leader.created_shards(),
    )
    await until(lambda: any(is_leader(host, CHILD) for host in hosts))
    return next(host for host in hosts if is_leader(host, CHILD))


async def add_up_to(number: int, hosts: Sequence[Host], shard: ShardId) -> None:
    """Submit additions to the shard's state machine until its sum is ``number``."""

    async def add(leader: Host) -> None:
        # Adding zero returns the current total, ordered after any commands with an unknown outcome.
        missing = number - int(await leader.apply(b"0", 20, shard))
        if missing:
            await leader.apply(b"%d" % missing, 20, shard)

    await call_leader(hosts, add, shard)


async def total(host: Host, shard: ShardId) -> bytes | None:
    """Wait until ``host`` has applied all earlier writes, and return the sum in its state machine."""
    return (await caught_up(host, shard)).table.get(b"total")


@asynccontextmanager
async def cluster(
    directory: Path, count: int, core: CoreConfig = STABLE, *, last_core: CoreConfig | None = None
) -> AsyncIterator[list[Host]]:
    """Yield `count` hosts, of which the first is the leader.

    Args:
        last_core: The configuration of the last host (default: `core`). A removed voter learns of its removal
            only after its election timeout. A short one cannot depose the leader, because of pre-votes.
    """
    cores = [core] * (count - 1) + [last_core or core]
    hosts = [
        host_at(directory, f"peer{number}", free_address(), core=one) for number, one in enumerate(cores, 1)
    ]
    try:
        for host in hosts:
            await host.start(bootstrap=host is hosts[0])
        await until(lambda: is_leader(hosts[0], FIRST))
        for host in hosts[1:]:
            await join(hosts, host)
        await hand_over(hosts, hosts[0])
        yield hosts
    finally:
        await asyncio.gather(*(host.stop() for host in hosts))


async def join(
    hosts: Sequence[Host],
    new: Host,
    add_member: Callable[[Host, str, str, float], Awaitable[object]] = Host.add_member,
) -> None:
    """Add the host ``new`` to the first shard as a voter."""
    name, address = new.config.name, new.config.address

    async def add(leader: Host) -> None:
        if name in names(leader, FIRST):
            # An earlier attempt added the host, but the leader changed before it was promoted.
            await leader.promote_member(name, 60)
        else:
            await add_member(leader, name, address, 60)

    await call_leader(hosts, add)


def create_reconciler(
    host: Host,
    desired: Callable[[], DesiredState] = DesiredState,
    recorded: Callable[[], Mapping[ShardId, ShardPlacement]] = dict,
) -> Reconciler:
    """Return a reconciler for ``host`` that puts a replica of `CHILD` on every host.

    The reconciler calls ``desired`` to get the desired state, and ``recorded`` to get the recorded shard
    placements.
    """
    commands = SimpleNamespace(create_shard=lambda shard, members: create_child(members, shard))
    records = SimpleNamespace(desired_state=desired, placements=recorded)
    return Reconciler(host, [CHILD], commands, SimpleNamespace(is_ready_leader=True), records)


class Policy(DefaultPolicy):
    """A membership policy that a test sets directly."""

    def __init__(
        self, drained: Collection[str] = (), has_enough_voters: Callable[[], bool] = lambda: False
    ) -> None:
        self.draining = lambda: drained
        self.has_enough_voters = has_enough_voters
