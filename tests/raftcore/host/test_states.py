"""Tests that a host deletes no data until it has verified that its log and its state match."""

from pathlib import Path

import pytest

from raftcore.core.errors import StorageError
from tests.ports import free_address
from tests.raftcore.host.led_host import FIRST
from tests.raftcore.host.parent_shard import FAILOVER, add_up_to, cluster, host_at, join, total
from tests.waiting import until


def states(directory: Path) -> list[str]:
    return sorted(path.relative_to(directory).as_posix() for path in directory.glob("*/state-*/**/*"))


def exchange(one: Path, other: Path) -> None:
    aside = one.with_name("aside")
    for source, target in ((one, aside), (other, one), (aside, other)):
        target.mkdir(exist_ok=True)
        for state in source.glob("state-*"):
            state.rename(target / state.name)


@pytest.mark.slow
async def test_hosts_with_swapped_state_directories_fail_to_start_and_keep_the_data(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as hosts:
        await add_up_to(4, hosts, FIRST)
    directories = [tmp_path / host.config.name for host in hosts]
    hosts = [host_at(tmp_path, host.config.name, host.config.address, core=FAILOVER) for host in hosts]
    exchange(*directories)
    found = states(tmp_path)
    assert len(found) > 2
    # Start each host twice, because a service manager restarts failed services.
    for host in (*hosts, *hosts):
        with pytest.raises(StorageError, match="log and state do not match") as rejected:
            await host.start()
        directory = tmp_path / host.config.name
        assert f"{directory / 'log'} contains the log of replica" in str(rejected.value)
        assert f"{directory} contains the state of another replica (state-1-" in str(rejected.value)
        assert states(tmp_path) == found
    exchange(*directories)
    for host in hosts:
        await host.start()
    assert [await total(host, FIRST) for host in hosts] == [b"4", b"4"]
    for host in hosts:
        await host.stop()


async def test_host_with_state_but_no_log_does_not_form_a_cluster(tmp_path: Path) -> None:
    (state := tmp_path / "peer1" / "state-1-7").mkdir(parents=True)
    host = host_at(tmp_path, "peer1", free_address())
    await host.start(bootstrap=True)
    await until(host.fatal.done)
    assert "contains the log of no replica" in str(host.fatal.exception())
    await host.stop()
    assert state.exists()


@pytest.mark.slow
async def test_old_state_of_a_removed_host_is_deleted_when_it_is_added_again(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, last_core=FAILOVER) as hosts:
        former = hosts[1].status().node
        await hosts[0].remove_member("peer2", 20)
        await until(lambda: hosts[1].is_removed)
        assert (tmp_path / f"peer2/state-1-{former}").exists()
        await join(hosts[:1], hosts[1])
        assert [path.name for path in tmp_path.glob("peer2/state-*")] == [f"state-1-{hosts[1].status().node}"]
