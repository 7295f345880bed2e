"""Tests for the host and shard records in the `Registry`, and for what a restored cluster inherits."""

from dataclasses import replace
from pathlib import Path

import pytest

from raftcore.cluster.bus import Bus
from raftcore.cluster.partial_shards import ShardPlacement
from raftcore.cluster.placement import DesiredHost, DesiredShard, DesiredState
from raftcore.cluster.registry import HostRecord, Registry, build_delete_hosts_command
from raftcore.core.errors import NotAccepted
from raftcore.core.types import ShardId
from raftcore.host.host import Host
from raftcore.kv.machine import KvMachine
from raftcore.kv.shard import KvShard
from tests.raftcore.host.led_host import config_of, led
from tests.stored_formats import PROMISE
from tests.waiting import HANG_TIMEOUT_S

SHARD = ShardId(1)


async def test_registry_stores_desired_state_and_drops_non_members_and_restored_hosts(
    tmp_path: Path,
) -> None:
    host = Host(config_of(tmp_path), lambda shard, node: KvShard.machine(tmp_path, shard, node))
    registry, name = Registry(host, Bus(host), SHARD), host.config.name
    await host.start(bootstrap=True)
    try:
        await led(host)
        assert registry.desired_state() == DesiredState()
        own = HostRecord({"sql": "127.0.0.1:3306"}, ("zone=a",), "1.0")
        await registry.drain("stranger", is_draining=True, timeout_s=HANG_TIMEOUT_S)
        await registry.drain(name, is_draining=True, timeout_s=HANG_TIMEOUT_S)
        await registry.set_voters(voters=3, replace_after_us=7, timeout_s=HANG_TIMEOUT_S)
        assert registry.draining() == {"stranger", name}
        await registry.update_records(own, {})
        assert registry.hosts() == {name: own}
        assert "zone=a" in registry.hosts()[name].tags and registry.draining() == {name}
        assert registry.desired_state() == DesiredState(
            {name: DesiredHost(frozenset({"zone=a"}), True)}, 3, 7
        )
        wanted = DesiredShard("sessions", 2, "rack", frozenset({"ssd"}), frozenset({name}), frozenset({"b"}))
        sessions = await registry.create_shard(wanted, 5, shard=ShardId(7))
        placement = ShardPlacement(name, (name,), ("b",))
        await registry.update_records(own, {sessions: placement, ShardId(9): placement})
        assert (registry.shards(), registry.shard("sessions")) == ({sessions: wanted}, sessions)
        assert registry.placements() == {sessions: placement}
        machine = host.machine()
        assert isinstance(machine, KvMachine)
        assert {item.key.decode(): item.value.decode() for item in machine.scan(b"", 100).items} == {
            f"drain/{name}": "",
            f"host/{name}": '{"addresses": {"sql": "127.0.0.1:3306"}, "tags": ["zone=a"], "release": "1.0"}',
            "id/7": "sessions",
            "place/7": f'{{"leader": "{name}", "voters": ["{name}"], "listeners": ["b"]}}',
            "placement": '{"voters": 3, "replace_after_us": 7}',
            "shard/sessions": (
                f'{{"id": 7, "copies": 2, "spread": "rack", "tags": ["ssd"], "voters": ["{name}"], '
                '"readers": ["b"], "avoided": []}'
            ),
        }, PROMISE
        with pytest.raises(NotAccepted, match="created concurrently"):
            await registry.create_shard(wanted, 5, shard=ShardId(8))
        await registry.update_shard(sessions, wanted, replace(wanted, replica_count=3), 5)
        with pytest.raises(NotAccepted, match="sessions: it was modified concurrently"):
            await registry.update_shard(sessions, wanted, wanted, 5)
        await registry.delete_shard(sessions, "sessions", 5)
        assert registry.desired_state().shards == {sessions: DesiredShard("sessions", is_deleted=True)}
        assert registry.placements() == {}
        await host.apply(build_delete_hosts_command(machine), 5)
        assert registry.desired_state() == DesiredState(
            {}, 3, 7, {sessions: DesiredShard("sessions", is_deleted=True)}
        )
    finally:
        await host.stop()
