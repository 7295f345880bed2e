"""Tests that the `Reconciler` keeps the members of every shard consistent with the cluster's members.

The cluster's members are those of its first shard. In these tests, hosts join, leave, change addresses and
lose their disks. The voters and leaders must follow the desired state.
"""

import asyncio
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest

from raftcore.cluster.bus import Bus
from raftcore.cluster.partial_shards import ShardPlacement
from raftcore.cluster.placement import DesiredHost, DesiredShard, DesiredState
from raftcore.cluster.reconciler import Reconciler
from raftcore.core.errors import MembershipError
from raftcore.core.types import ShardId
from raftcore.host.host import Host
from raftcore.transport.faults import LinkFault
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST, call_leader, is_leader, names
from tests.raftcore.host.parent_shard import (
    CHILD,
    FAILOVER,
    Policy,
    add_up_to,
    cluster,
    create,
    create_reconciler,
    hand_over,
    host_at,
    join,
    total,
)
from tests.waiting import HANG_TIMEOUT_S, until

pytestmark = pytest.mark.expensive


@asynccontextmanager
async def reconciling(
    hosts: list[Host],
    desired: Callable[[], DesiredState] = DesiredState,
    recorded: Callable[[], Mapping[ShardId, ShardPlacement]] = dict,
):
    """Run a reconciler on every host, and yield a mapping from each host to its reconciler.

    Only the reconciler on the leader makes changes.
    """
    shards = {host: create_reconciler(host, desired, recorded) for host in hosts}
    tasks = [asyncio.create_task(each.run()) for each in shards.values()]
    try:
        yield shards
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def voters(host: Host, shard: ShardId) -> set[str]:
    status = host.status(shard)
    if status is None:
        return set()
    return {member.name for member in status.membership.members if member.id in status.membership.voters}


async def leader_of(hosts: Sequence[Host]) -> Host:
    """Wait until one host is the leader of both shards, and return that host.

    On a busy machine, the host may lose its leadership again at any time.
    """
    await until(lambda: any(is_leader(host, FIRST) and is_leader(host, CHILD) for host in hosts))
    return next(host for host in hosts if is_leader(host, FIRST) and is_leader(host, CHILD))


async def let_go(name: str, hosts: Sequence[Host], shards: Mapping[Host, Reconciler]) -> None:
    """Remove the member ``name`` from every shard."""
    await call_leader(
        hosts,
        lambda leader: shards[leader].remove_member(name, 20),
        is_done=lambda leader: name not in names(leader, FIRST),
    )


@pytest.mark.essential
async def test_hosts_join_and_leave_every_shard(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as hosts:
        hosts.append(new := host_at(tmp_path, "peer3", free_address()))
        await new.start()
        async with reconciling(hosts) as shards:
            await leader_of(hosts)

            async def add(leader: Host, name: str, address: str, timeout_s: float) -> None:
                await shards[leader].add_member(name, address, timeout_s)
                assert voters(leader, CHILD) == {"peer1", "peer2", "peer3"}

            await join(hosts, new, add)
            await add_up_to(4, hosts, CHILD)
            assert await total(new, CHILD) == b"4"
            last = await leader_of(hosts)
            gone = [host for host in hosts if host is not last]
            for host in gone:
                await let_go(host.config.name, hosts, shards)
                await until(lambda name=host.config.name: name not in names(last, CHILD) | names(last, FIRST))
            await asyncio.gather(*(host.stop() for host in gone))
            assert await total(last, CHILD) == b"4"
            await add_up_to(8, [last], CHILD)


async def test_removal_changes_no_shard_when_any_shard_would_lose_quorum(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, FAILOVER) as hosts, reconciling(hosts) as shards:
        await until(lambda: all(host.status(CHILD) is not None for host in hosts))
        leader = await leader_of(hosts)
        gone, other = (host for host in hosts if host is not leader)
        absent, wanted = gone.config.name, other.config.name
        await gone.stop()
        live_hosts = [leader, other]
        # The stopped host responded a moment ago, but must not be counted as reachable.
        reason = f"{wanted}: the cluster would lose quorum because {absent} is unreachable"
        with pytest.raises(MembershipError, match=reason):
            await call_leader(live_hosts, lambda leader: shards[leader].remove_member(wanted, 10))
        for shard in (FIRST, CHILD):
            assert voters(leader, shard) == {"peer1", "peer2", "peer3"}
            await add_up_to(1, live_hosts, shard)
        await let_go(absent, live_hosts, shards)


async def test_removal_waits_longer_for_a_shard_leader_when_the_election_timeout_is_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each shard elects its leader separately, so the first shard can be a whole election ahead."""
    async with cluster(tmp_path, 3) as hosts:
        await create(hosts)
        await hand_over(hosts, hosts[1], CHILD)
        reconciler, *_ = [create_reconciler(host) for host in hosts]
        monkeypatch.setattr("raftcore.cluster.reconciler.TRANSFER_TIMEOUT_S", 0)
        monkeypatch.setattr("raftcore.host.config.HostConfig.latency_allowance_s", HANG_TIMEOUT_S)
        await reconciler.remove_member("peer3", HANG_TIMEOUT_S)
        assert names(hosts[0], CHILD) == names(hosts[0], FIRST) == {"peer1", "peer2"}


async def test_leader_of_the_first_shard_also_leads_the_others(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as hosts, reconciling(hosts):
        former = await leader_of(hosts)
        heir, other = (host for host in hosts if host is not former)
        await lead_all(hosts, heir)
        heir.set_policy(Policy(drained={former.config.name}))
        assert (await heir.transfer_leadership(None, 5)).name == other.config.name


async def lead_all(hosts: Sequence[Host], heir: Host) -> None:
    """Make the host ``heir`` the leader of both the first shard and the `CHILD` shard.

    Only the leadership of the first shard is transferred here, repeatedly if necessary. The reconciler moves
    the other.
    """
    while not is_leader(heir, CHILD):
        await hand_over(hosts, heir)
        await until(lambda: is_leader(heir, CHILD) or not is_leader(heir, FIRST))


async def test_first_shard_leader_joins_and_leads_a_shard_it_has_no_replica_of(tmp_path: Path) -> None:
    """If the leader of the first shard has no replica of another shard, it gets one and leads that shard.

    The simulator found a bug in which no host added the missing replica, so the other shard was never
    managed.
    """
    async with cluster(tmp_path, 3) as hosts:
        leader = await create(hosts)
        heir = next(host for host in hosts if host is not leader)
        name = heir.config.name
        await call_leader(
            hosts,
            lambda leader: leader.remove_member(name, 5, shard=CHILD),
            CHILD,
            is_done=lambda leader: name not in names(leader, CHILD),
        )
        await until(lambda: heir.status(CHILD) is None)
        await hand_over(hosts, heir)
        async with reconciling(hosts):
            await lead_all(hosts, heir)
            assert voters(heir, CHILD) == {"peer1", "peer2", "peer3"}


async def test_wiped_host_rejoins_every_shard_with_a_new_id(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, FAILOVER) as hosts, reconciling(hosts):
        await until(lambda: all(host.status(CHILD) is not None for host in hosts))
        await add_up_to(4, hosts, CHILD)
        former = hosts[2].status(CHILD).node
        await hosts[2].stop()
        shutil.rmtree(tmp_path / "peer3")
        host_addresses = [host.config.address for host in hosts]
        hosts[2] = again = host_at(tmp_path, "peer3", host_addresses[2], host_addresses, core=FAILOVER)
        await again.start()
        await until(lambda: again.status(CHILD) is not None)
        assert again.status(CHILD).node > former
        assert await total(again, CHILD) == b"4"


async def test_leader_obtains_a_replica_whose_invitation_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host obtains its replica of a shard even if the message that invites it to the shard is lost.

    The test adds the host to the shard `CHILD` as a learner, and drops the invitation. It then makes the host
    the leader of the shard `FIRST`. The host must still become a voter of `CHILD` eventually.
    """

    async def lose_invitation(*_: object) -> None:
        pass

    async with cluster(tmp_path, 3, FAILOVER) as hosts:
        async with reconciling(hosts):
            await until(lambda: all(host.status(CHILD) is not None for host in hosts))
        await hosts[2].stop()
        shutil.rmtree(tmp_path / "peer3")
        addresses = [host.config.address for host in hosts]
        hosts[2] = wiped = host_at(tmp_path, "peer3", addresses[2], addresses, core=FAILOVER)
        await wiped.start()
        await until(lambda: "peer3" in voters(wiped, FIRST))
        await call_leader(
            hosts,
            lambda host: host.remove_member("peer3", 30, shard=CHILD),
            CHILD,
            is_done=lambda host: "peer3" not in names(host, CHILD),
        )
        with monkeypatch.context() as patch:
            patch.setattr("raftcore.host.members.Members._invite", lose_invitation)
            await call_leader(
                hosts,
                lambda host: host.add_learner("peer3", addresses[2], 30, shard=CHILD),
                CHILD,
                is_done=lambda host: "peer3" in names(host, CHILD),
            )
        await call_leader(
            hosts, lambda host: host.transfer_leadership("peer3", 30), is_done=lambda _: is_leader(wiped)
        )
        async with reconciling(hosts):
            await until(lambda: "peer3" in voters(wiped, CHILD))


async def test_changed_host_address_is_recorded_in_every_shard(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, FAILOVER) as hosts, reconciling(hosts):
        await until(lambda: all(host.status(CHILD) is not None for host in hosts))
        await hosts[2].stop()
        hosts[2] = moved = host_at(tmp_path, "peer3", free_address(), core=FAILOVER)
        await moved.start()
        for shard in (FIRST, CHILD):
            await until(lambda at=shard: moved.config.address in addresses(hosts[0], at))
        await add_up_to(4, hosts, CHILD)
        assert await total(moved, CHILD) == b"4"


def addresses(host: Host, shard: ShardId) -> set[str]:
    """Return the addresses of the shard's members according to this host's log."""
    status = host.status(shard)
    return set() if status is None else {member.address for member in status.membership.members}


async def test_voters_and_leadership_follow_the_desired_state(tmp_path: Path) -> None:
    """The voters and the leader change to match the desired state.

    Three of four hosts are voters. One host is drained, and later replaces a voter that becomes unreachable.
    """
    desired = DesiredState({f"peer{number}": DesiredHost() for number in range(1, 5)}, voters=3)

    def vote(*numbers: int) -> bool:
        wanted = {f"peer{number}" for number in numbers}
        leaders = [host for host in hosts if is_leader(host, FIRST) and is_leader(host, CHILD)]
        return any(voters(host, FIRST) == voters(host, CHILD) == wanted for host in leaders)

    async with cluster(tmp_path, 4, FAILOVER) as hosts, reconciling(hosts, lambda: desired):
        await until(lambda: vote(1, 2, 3))
        desired = replace(desired, hosts={**desired.hosts, "peer1": DesiredHost(is_draining=True)})
        await until(lambda: vote(2, 3, 4) and not is_leader(hosts[0], CHILD))
        await total(hosts[0], CHILD)
        desired = replace(
            desired, hosts={**desired.hosts, "peer1": DesiredHost()}, replace_after_us=1_000_000
        )
        unresponsive = next(number for number in (2, 3, 4) if not is_leader(hosts[number - 1], FIRST))
        await hosts[unresponsive - 1].stop()
        await until(lambda: vote(1, *{2, 3, 4} - {unresponsive}))


async def test_partially_replicated_shard_follows_host_changes_and_keeps_its_data(tmp_path: Path) -> None:
    """A shard that has replicas on only some hosts keeps its data as hosts are drained, stopped and removed.

    At the end, the test deletes the shard.
    """
    sessions = ShardId(4)
    wanted = DesiredShard("sessions", replica_count=2)
    desired = DesiredState(
        {f"peer{number}": DesiredHost() for number in range(1, 5)}, shards={sessions: wanted}
    )

    stopped: list[Host] = []

    def live_hosts() -> list[Host]:
        return [host for host in hosts if host not in stopped]

    def want(shard: DesiredShard, **hosts: DesiredHost) -> None:
        nonlocal desired
        desired = replace(desired, hosts={**desired.hosts, **hosts}, shards={sessions: shard})

    def placed(voting: set[str], listening: set[str] = frozenset()) -> bool:
        """Return True if the test shard has one leader and is placed as expected.

        The hosts in ``voting`` must be its voters, the hosts in ``listening`` must also have replicas, and no
        other host may have one.
        """
        led = [host for host in live_hosts() if is_leader(host, sessions)]
        having = {host.config.name for host in live_hosts() if host.status(sessions) is not None}
        return len(led) == 1 and voters(led[0], sessions) == voting and having == voting | listening

    async with cluster(tmp_path, 4, FAILOVER) as hosts, reconciling(hosts, lambda: desired) as shards:
        buses = {host: Bus(host) for host in hosts}
        all_members = {host.config.name for host in hosts}
        await until(lambda: any(placed({*pair}) for pair in combinations(all_members, 2)))
        for number, bus in enumerate(buses.values(), 1):
            assert await bus.propose(sessions, b"1", 20) == b"%d" % number
        emptied, other = sorted(host.config.name for host in hosts if host.status(sessions) is not None)
        reader, heir = sorted(all_members - {emptied, other})
        want(replace(wanted, readers=frozenset({reader})), **{emptied: DesiredHost(is_draining=True)})
        await until(lambda: placed({other, heir}, {reader}))
        want(replace(wanted, replica_count=3), **{emptied: DesiredHost()})
        await until(lambda: any(placed(all_members - {one}) for one in all_members))
        gone = next(
            host for host in hosts if not is_leader(host, FIRST) and host.status(sessions) is not None
        )
        desired = replace(desired, replace_after_us=1_000_000)
        stopped.append(gone)
        await gone.stop()
        left = all_members - {gone.config.name}
        await until(lambda: placed(left))
        desired = replace(desired, replace_after_us=600_000_000)
        want(replace(wanted, replica_count=1))
        await until(lambda: any(placed({name}) for name in left))
        shard_leader = next(host for host in live_hosts() if is_leader(host, sessions))
        if is_leader(shard_leader, FIRST):
            await hand_over(live_hosts(), next(host for host in live_hosts() if host is not shard_leader))
        await let_go(shard_leader.config.name, live_hosts(), shards)
        await until(lambda: any(placed({name}) for name in left - {shard_leader.config.name}))
        other = next(host for host in live_hosts() if host is not shard_leader)
        assert await buses[other].propose(sessions, b"1", 20) == b"5"
        want(DesiredShard("sessions", is_deleted=True))
        await until(lambda: all(host.status(sessions) is None for host in live_hosts()))
        # The files are deleted shortly afterward. A removed host may retain them until it is added again.
        absent = {gone.config.name, shard_leader.config.name}
        await until(lambda: {each.parent.name for each in tmp_path.glob("*/state-4-*")} <= absent)


@pytest.mark.scenario
async def test_new_leader_does_not_remove_a_host_that_a_leaderless_shard_needs(tmp_path: Path) -> None:
    """A new cluster leader does not remove a host that a shard without a leader still needs.

    The shard's members have changed since it was created, and the new cluster leader has never seen a leader
    of that shard.
    """
    sessions = ShardId(4)
    calm = {f"peer{number}": DesiredHost() for number in range(1, 5)}
    desired = DesiredState(calm, shards={sessions: DesiredShard("sessions", replica_count=2)})
    recorded: Mapping[ShardId, ShardPlacement] = {}

    def having() -> set[str]:
        return next((voters(host, sessions) for host in hosts if is_leader(host, sessions)), set())

    async with cluster(tmp_path, 4) as hosts, reconciling(hosts, lambda: desired, lambda: recorded) as shards:
        await until(lambda: len(having()) == 2)
        founders = having()
        emptied = sorted(founders)[1]
        desired = replace(desired, hosts={**calm, emptied: DesiredHost(is_draining=True)})
        await until(lambda: len(having()) == 2 and emptied not in having())
        (heir,), (unresponsive,) = having() - founders, having() & founders
        desired = replace(desired, hosts=calm)
        last = next(host for host in hosts if host.config.name == unresponsive)
        others = [host for host in hosts if host is not last]
        placement = ShardPlacement(unresponsive, tuple(sorted((heir, unresponsive))))
        recorded = {sessions: placement}
        # Wait until former leaders have discarded the placement that they observed.
        while shards[last].placements().get(sessions) != placement or any(
            shards[host].placements() for host in others
        ):
            await hand_over(hosts, last)
            await hand_over(hosts, last, sessions)
            await asyncio.sleep(0.01)
        last.faults.set(LinkFault(is_cut=True))
        await leader_of(others)
        with pytest.raises(MembershipError, match=f"cannot remove {heir}: sessions has no leader"):
            await call_leader(others, lambda leader: shards[leader].remove_member(heir, 20))
        # If the host to drain is the leader, it transfers leadership first.
        desired = replace(desired, hosts={**calm, heir: DesiredHost(is_draining=True)})
        planned = await call_leader(others, lambda leader: shards[leader].plan())
        assert (
            f"cannot move the replica of sessions from {heir}: the shard has no leader" in planned.obstacles
        )
