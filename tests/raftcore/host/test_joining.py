"""Tests that hosts form a cluster automatically when they are given the same list of addresses to join."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import pytest

from raftcore.core.config import CoreConfig
from raftcore.core.errors import MembershipError, NotLeader
from raftcore.core.membership import is_voter
from raftcore.host.host import Host, HostConfig
from raftcore.host.replicas import force_new_cluster
from raftcore.storage.log_store import RocksLogStore
from tests.ports import free_address
from tests.raftcore.host.dict_machine import DictMachine
from tests.raftcore.host.led_host import call_leader, caught_up, is_leader, names
from tests.raftcore.host.parent_shard import Policy
from tests.waiting import until

pytestmark = pytest.mark.slow


class Hosts:
    """Named in-process hosts that a test can start, stop, wipe and move to other addresses."""

    def __init__(self, directory: Path, count: int) -> None:
        self._directory = directory
        self.addresses = {f"peer{number}": free_address() for number in range(1, count + 1)}
        self.running: dict[str, Host] = {}

    async def start(
        self,
        *names: str,
        join: Sequence[str] | None = None,
        called: str = "",
        secret: str = "",
        is_reader: bool = False,
        has_enough_voters: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start the named hosts.

        Args:
            join: The join list. Defaults to the addresses of all hosts.
            called: A name to configure instead of the host's usual one.
        """
        for name in names:
            directory = self._directory / name
            config = HostConfig(
                name=called or name,
                address=self.addresses[name],
                listen=self.addresses[name],
                data_dir=directory / "log",
                core=CoreConfig(election_timeout_us=600_000, heartbeat_interval_us=50_000),
                join=tuple(self.addresses.values() if join is None else join),
                is_reader=is_reader,
                secrets=lambda: (secret,),
                formation_wait_s=0.6,
            )
            host = Host(config, lambda shard, node, at=directory: DictMachine(at / f"state-{shard}-{node}"))
            host.set_policy(Policy(has_enough_voters=has_enough_voters))
            self.running[name] = host
            await host.start()

    async def stop(self, *names: str) -> None:
        await asyncio.gather(*(self.running.pop(name).stop() for name in names))

    def wipe(self, name: str) -> None:
        shutil.rmtree(self._directory / name)

    def recover(self, name: str) -> None:
        """Recover a stopped host as a single-member cluster with its existing data."""
        directory = self._directory / name
        store = RocksLogStore(directory / "log")
        (state,) = directory.glob("state-*")
        force_new_cluster(store, lambda _shard, _node: DictMachine(state).open(), self.addresses[name])
        store.close()

    async def until_all_vote(self, *names: str) -> None:
        """Wait until ``names`` (default: all running hosts) are exactly the voters of one cluster."""
        expected = set(names or self.running)
        present = [self.running[name] for name in expected]

        def voters(host: Host) -> set[str]:
            status = host.status()
            if status is None or status.leader_member is None:
                return set()
            return {each.name for each in status.membership.members if is_voter(status.membership, each.id)}

        await until(lambda: all(voters(host) == expected for host in present))
        assert len({host.cluster_id for host in present}) == 1

    async def until_at_their_addresses(self) -> None:
        """Wait until the membership on every running host lists the current address of each host."""

        def known(host: Host) -> dict[str, str]:
            status = host.status()
            return {each.name: each.address for each in status.membership.members} if status else {}

        await until(lambda: all(known(host) == self.addresses for host in self.running.values()))

    async def leader(self) -> Host:
        """Wait for a leader and return it. Leadership may change afterward."""
        await until(lambda: any(map(is_leader, self.running.values())))
        return next(filter(is_leader, self.running.values()))

    async def call_on_leader[T](
        self, request: Callable[[Host], Awaitable[T]], is_done: Callable[[Host], object] = lambda _: False
    ) -> T | None:
        """Run ``request`` on the leader among the running hosts. See `call_leader`."""
        return await call_leader(list(self.running.values()), request, is_done=is_done)

    async def add(self, name: str) -> None:
        address = self.addresses[name]
        await self.call_on_leader(
            lambda leader: leader.add_member(name, address, 20), is_done=lambda leader: name in names(leader)
        )

    async def remove(self, name: str) -> None:
        await self.call_on_leader(
            lambda leader: leader.remove_member(name, 20), is_done=lambda leader: name not in names(leader)
        )


@pytest.fixture
async def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Hosts]:
    monkeypatch.setattr("raftcore.host.contacts._POLL_S", 0.1)
    monkeypatch.setattr("raftcore.host.joining._HELLO_TIMEOUT_S", 0.3)
    created = Hosts(tmp_path, 3)
    yield created
    await created.stop(*created.running)


async def test_cluster_forms_once_all_hosts_are_up_and_readmits_a_wiped_host(
    hosts: Hosts,
) -> None:
    await hosts.start("peer3", "peer2")
    late = hosts.addresses["peer1"]
    await until(lambda: late in hosts.running["peer3"].not_member_reason)
    assert [host.cluster_id for host in hosts.running.values()] == ["", ""]
    await hosts.start("peer1")
    await hosts.until_all_vote()
    cluster_id = hosts.running["peer1"].cluster_id
    await hosts.call_on_leader(lambda leader: leader.apply(b'["set", "kept", 7]', 20))

    name = (await hosts.leader()).config.name
    await hosts.stop(name)
    hosts.wipe(name)
    await hosts.start(name)
    await hosts.until_all_vote()
    assert hosts.running[name].cluster_id == cluster_id
    assert (await caught_up(hosts.running[name])).values == {"kept": 7}

    await hosts.stop(*hosts.running)
    await hosts.start("peer2", "peer3", "peer1")
    await hosts.until_all_vote()
    assert hosts.running["peer1"].cluster_id == cluster_id


async def test_members_reconnect_when_one_or_all_addresses_change(hosts: Hosts) -> None:
    await hosts.start("peer1", "peer2", "peer3")
    await hosts.until_all_vote()
    await hosts.stop("peer3")
    hosts.addresses["peer3"] = free_address()
    # peer3 knows the other addresses, and the others learn its new address when it contacts them.
    await hosts.start("peer3", join=())
    await hosts.until_at_their_addresses()

    await hosts.stop(*hosts.running)
    hosts.addresses = {name: free_address() for name in hosts.addresses}
    await hosts.start(*hosts.addresses)
    await hosts.until_at_their_addresses()
    await hosts.until_all_vote()


async def test_removed_host_reports_its_removal_and_rejoins_only_when_added(hosts: Hosts) -> None:
    await hosts.start("peer1", "peer2", "peer3")
    await hosts.until_all_vote()
    leader = await hosts.leader()
    removed = next(host for host in hosts.running.values() if host is not leader)
    name, others = removed.config.name, [host for host in hosts.running.values() if host is not removed]
    await hosts.remove(name)
    await until(lambda: f"{name} was removed from cluster {leader.cluster_id}" in removed.not_member_reason)
    with pytest.raises(NotLeader):
        removed.machine()

    await hosts.stop(*hosts.running)
    await hosts.start(name)
    assert "was removed" in hosts.running[name].not_member_reason
    await hosts.start(*(host.config.name for host in others))
    await hosts.until_all_vote(*(host.config.name for host in others))
    assert "was removed" in hosts.running[name].not_member_reason
    await hosts.add(name)
    await hosts.until_all_vote()

    # Also cover the removal of a stopped host, and a leader that removes itself.
    await hosts.stop(name)
    leader = await hosts.leader()
    await hosts.remove(name)
    await hosts.start(name)
    await until(lambda: "was removed" in hosts.running[name].not_member_reason)
    await hosts.remove(leader.config.name)
    await until(lambda: "was removed" in leader.not_member_reason)


async def test_host_joins_and_restarts_as_learner_when_there_are_enough_voters(
    hosts: Hosts,
) -> None:
    former, wished = ("peer1", "peer2"), 3
    known = [hosts.addresses[name] for name in former]

    def has_enough_voters() -> bool:
        return wished == 2

    await hosts.start(*former, join=known, has_enough_voters=has_enough_voters)
    await hosts.until_all_vote()
    wished = 2
    for _ in range(2):
        await hosts.start("peer3", join=known, has_enough_voters=has_enough_voters)
        newcomer = hosts.running["peer3"]
        await until(lambda host=newcomer: host.leader() is not None and not host._context.is_joining)
        assert newcomer.status().node in newcomer.status().membership.learners
        await caught_up(newcomer)
        await hosts.stop("peer3")


async def test_reader_is_not_promoted_until_restarted_as_a_regular_host(hosts: Hosts) -> None:
    reader, voters = "peer1", ("peer2", "peer3")
    await hosts.start(reader, is_reader=True)
    await hosts.start(*voters)
    await hosts.until_all_vote(*voters)

    async def join_as_learner(number: int) -> None:
        await hosts.call_on_leader(lambda leader: leader.apply(b'["set", "kept", %d]' % number, 20))
        assert (await caught_up(hosts.running[reader])).values == {"kept": number}
        await hosts.until_all_vote(*voters)

    await join_as_learner(1)
    with pytest.raises(MembershipError, match="cannot promote peer1: it is a reader"):
        await hosts.call_on_leader(lambda leader: leader.promote_member(reader, 20))
    await hosts.remove(reader)
    await until(lambda: "was removed" in hosts.running[reader].not_member_reason)
    await hosts.add(reader)
    await join_as_learner(2)

    await hosts.stop(reader)
    await hosts.call_on_leader(lambda leader: leader.apply(b'["set", "kept", 3]', 20))
    await hosts.start(reader)
    await hosts.until_all_vote()


async def test_join_is_rejected_when_name_is_taken_or_secret_is_wrong(
    hosts: Hosts,
) -> None:
    await hosts.start("peer1", join=[hosts.addresses["peer1"]])
    await hosts.until_all_vote()
    await hosts.start("peer2", called="peer1")
    await hosts.start("peer3", secret="guessed")
    await until(lambda: "duplicate peer name" in hosts.running["peer2"].not_member_reason)
    await until(lambda: "secrets of the two peers do not match" in hosts.running["peer3"].not_member_reason)
    assert len(hosts.running["peer1"].status().membership.members) == 1


@pytest.mark.parametrize("has_led", [False, True])
@pytest.mark.scenario_after(1)
async def test_host_with_a_duplicate_name_does_not_replace_a_restarting_member(
    hosts: Hosts, has_led: bool
) -> None:
    await hosts.start("peer1", "peer2", "peer3")
    await hosts.until_all_vote()
    leader = (await hosts.leader())._context.config.name
    name = leader if has_led else next(name for name in hosts.running if name != leader)
    listed = [*hosts.addresses.values()]
    hosts.addresses["copied"] = free_address()
    known = listed if has_led else [hosts.addresses[leader]]
    await hosts.start("copied", called=name, join=known)
    await until(lambda: f"member {name} is running at" in hosts.running["copied"].not_member_reason)
    await hosts.stop(name)
    await until(lambda: "less than 10 minutes ago" in hosts.running["copied"].not_member_reason)
    await hosts.start(name, join=listed)
    await hosts.until_all_vote("peer1", "peer2", "peer3")


@pytest.mark.scenario
async def test_wiped_host_rejoins_under_an_alias_of_its_address(hosts: Hosts) -> None:
    await hosts.start("peer1", "peer2", "peer3")
    await hosts.until_all_vote()
    listed = [*hosts.addresses.values()]
    await hosts.stop("peer2")
    hosts.wipe("peer2")
    hosts.addresses["peer2"] = hosts.addresses["peer2"].replace("127.0.0.1", "localhost")
    await hosts.start("peer2", join=listed)
    await hosts.until_all_vote()


@pytest.mark.scenario
async def test_former_members_exit_when_they_reach_any_host_of_the_recovered_cluster(hosts: Hosts) -> None:
    await hosts.start("peer1", "peer2", "peer3")
    await hosts.until_all_vote()
    await hosts.stop(*hosts.running)
    hosts.recover("peer2")
    await hosts.start("peer1", "peer2")

    async def stops_and_rejoins(name: str) -> None:
        await until(hosts.running[name].fatal.done)
        await hosts.stop(name)
        hosts.wipe(name)
        await hosts.start(name)

    await stops_and_rejoins("peer1")
    await hosts.until_all_vote()
    await hosts.stop("peer2")
    await hosts.start("peer3")
    await until(hosts.running["peer3"].fatal.done)
    await hosts.start("peer2")
    await stops_and_rejoins("peer3")
    await hosts.until_all_vote()


async def test_one_of_two_single_host_clusters_exits_when_they_share_a_join_list(
    hosts: Hosts,
) -> None:
    for name in ("peer1", "peer2"):
        await hosts.start(name, join=[hosts.addresses[name]])
        await hosts.until_all_vote(name)
    await hosts.running["peer2"].apply(b'["add", "kept", 7]', 20)
    await hosts.stop("peer1", "peer2")
    await hosts.start("peer1", "peer2", "peer3")
    ended = hosts.running["peer1"].fatal
    await until(ended.done)
    assert "peer2 at" in str(ended.exception()) and "`z4 reset` on the one" in str(ended.exception())
    await hosts.stop("peer1")
    hosts.wipe("peer1")
    await hosts.start("peer1")
    await hosts.until_all_vote()
    assert hosts.running["peer3"].machine().values == {"kept": 7}
