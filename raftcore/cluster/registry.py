"""Stores a cluster's hosts, shards and desired placement in a dedicated key-value shard.

Every host has a replica of that shard. It reads from the local replica and keeps its own record up to date.
These are the keys and their values. Structured values are JSON::

    host/NAME     a `HostRecord`
    drain/NAME    empty; the key marks the host as draining
    placement     the number of voters, and the delay before an unreachable voter is replaced
    shard/NAME    the ID and the desired placement of a shard that only some hosts have
    id/ID         the shard's name; the shard is deleted if no `shard/NAME` has this ID
    place/ID      a `ShardPlacement`, the last known placement of the shard
"""

import asyncio
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from raftcore import FIRST_SHARD, Host, JobGuard, NotAccepted, NotLeader, ReadFailed, Role, ShardId
from raftcore.cluster.bus import Bus
from raftcore.cluster.partial_shards import ShardPlacement, describe_placement
from raftcore.cluster.placement import (
    READER,
    REPLACE_AFTER_US,
    DesiredHost,
    DesiredShard,
    DesiredState,
    has_enough_voters,
)
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.machine import KvMachine

_HOST: Final = b"host/"
_DRAIN: Final = b"drain/"
_PLACEMENT: Final = b"placement"
_SHARD: Final = b"shard/"
_ID: Final = b"id/"
_SHARD_PLACEMENT: Final = b"place/"
_SETS: Final = ("tags", "voters", "readers", "avoided")
"""The fields of `DesiredShard` that are sets. They are stored as sorted lists."""
_POLL_S: Final = 1.0
_WRITE_TIMEOUT_S: Final = 5.0
_MAX_ROWS: Final = 10_000


@dataclass(slots=True, frozen=True)
class HostRecord:
    """The addresses, tags and software release that a host registers when it starts."""

    addresses: Mapping[str, str] = field(default_factory=dict)
    """The ``HOST:PORT`` of each of the host's listening sockets, by service name."""
    tags: tuple[str, ...] = ()
    release: str = ""


class Registry:
    """One host's interface to the cluster's registry of hosts, shards and desired placement.

    Reads use the local replica, so they may be stale, and they are empty if there is no local replica. Writes
    go through the leader. A write raises `NotAccepted` if it had no effect, and `OutcomeUnknown` if it may
    have taken effect. Call all methods on the host's event loop.

    Args:
        host: The local host.
        bus: Routes writes to the leader.
        shard: The key-value shard that stores the registry.
    """

    def __init__(self, host: Host, bus: Bus, shard: ShardId) -> None:
        self._host = host
        self._bus = bus
        self._shard = shard

    # -- reads from the local replica

    def hosts(self) -> dict[str, HostRecord]:
        """Return the record of every registered host, by host name."""
        records = {}
        for name, value in self._rows(_HOST):
            decoded = json.loads(value)
            records[name] = HostRecord(decoded["addresses"], tuple(decoded["tags"]), decoded["release"])
        return records

    def readers(self) -> set[str]:
        """Return the names of the hosts that are permanent learners."""
        return {name for name, record in self.hosts().items() if READER in record.tags}

    def draining(self) -> set[str]:
        """Return the names of the hosts that are being drained.

        Draining a host moves its replicas and its leader and voter roles to other hosts.
        """
        return {name for name, _ in self._rows(_DRAIN)}

    def desired_state(self) -> DesiredState:
        """Return the desired hosts and shards, as input for the placement planner.

        Deleted shards are included.
        """
        draining = self.draining()
        hosts = {
            name: DesiredHost(frozenset(record.tags), name in draining)
            for name, record in self.hosts().items()
        }
        shards = self.shards()
        for shard, name in self._deleted().items():
            shards[shard] = DesiredShard(name, is_deleted=True)

        # There is at most one such row. Without it, the defaults apply.
        for _, value in self._rows(_PLACEMENT):
            decoded = json.loads(value)
            return DesiredState(hosts, decoded["voters"], decoded["replace_after_us"], shards)
        return DesiredState(hosts, shards=shards)

    def shards(self) -> dict[ShardId, DesiredShard]:
        """Return the desired placement of each user-created shard that has not been deleted."""
        machine = self._machine()
        return {} if machine is None else shards_in(machine)

    def shard(self, name: str) -> ShardId | None:
        """Return the ID of the user-created shard ``name``, or None if there is none."""
        for shard, desired_shard in self.shards().items():
            if desired_shard.name == name:
                return shard
        return None

    def is_deleted(self, name: str) -> bool:
        """Return True if a shard with this name has been deleted and not created again."""
        return self.shard(name) is None and name in self._deleted().values()

    def placements(self) -> dict[ShardId, ShardPlacement]:
        """Return the last recorded placement of each user-created shard."""
        return {
            ShardId(int(name)): _decode_placement(json.loads(value))
            for name, value in self._rows(_SHARD_PLACEMENT)
        }

    def replica_hosts(self, shard: ShardId) -> list[str]:
        """Return the names of the hosts that have a replica of ``shard``, with the leader first.

        The names come from the last recorded placement, so they may be out of date.

        If no placement has been recorded yet, return the shard's initial members.
        """
        placement = self.placements().get(shard)
        if placement is None:
            try:
                created = self._host.created_shards()
            except NotLeader:
                return []
            initial = (describe_placement(each.membership) for each in created if each.shard == shard)
            placement = next(initial, ShardPlacement())

        # The leader is also a voter, so remove duplicates. Its name is empty if there is no leader.
        names = (placement.leader, *placement.voters, *placement.learners)
        return list(dict.fromkeys(name for name in names if name))

    def _deleted(self) -> dict[ShardId, str]:
        existing = self.shards()
        ids = {ShardId(int(number)): value.decode() for number, value in self._rows(_ID)}
        return {shard: name for shard, name in ids.items() if shard not in existing}

    def has_enough_voters(self) -> bool:
        """Return True if the cluster has enough voters, so that a new host should join as a learner."""
        first = self._host.status(FIRST_SHARD)
        return first is not None and has_enough_voters(self.desired_state(), first.membership)

    # -- writes through the leader

    async def drain(self, name: str, *, is_draining: bool, timeout_s: float) -> None:
        """Mark the host ``name`` as draining, or return it to service if ``is_draining`` is false."""
        key = _DRAIN + name.encode()
        if is_draining:
            operation = pb.Operation(set=pb.Set(key=key))
        else:
            operation = pb.Operation(delete=pb.Delete(key=key))
        await self._write([operation], timeout_s)

    async def set_voters(
        self, *, voters: int = 0, replace_after_us: int = REPLACE_AFTER_US, timeout_s: float
    ) -> None:
        """Set the number of voters in the cluster, and the delay before a failed voter is replaced.

        Args:
            voters: The number of voters, or 0 if every eligible host votes.
            replace_after_us: How long a voter may be unreachable before it is replaced, in microseconds.
            timeout_s: How long to wait for the write, in seconds.
        """
        value = json.dumps({"voters": voters, "replace_after_us": replace_after_us}).encode()
        await self._write([pb.Operation(set=pb.Set(key=_PLACEMENT, value=value))], timeout_s)

    async def create_shard(
        self, desired_shard: DesiredShard, timeout_s: float, *, shard: ShardId | None = None
    ) -> ShardId:
        """Register a new shard. The reconciler then creates its replicas in the background.

        Args:
            desired_shard: The name and the desired placement of the shard.
            timeout_s: How long to wait for the write, in seconds.
            shard: An ID that has never been used. By default the next free ID is assigned.

        Returns:
            The ID of the shard.

        Raises:
            NotAccepted: If the name or the ID is taken, for example by a concurrent call, or the write was
                not accepted.
            OutcomeUnknown: If the shard may have been registered.
        """
        if shard is None:
            created_ids = {created.shard for created in self._host.created_shards()}
            registered_ids = {ShardId(int(number)) for number, _ in self._rows(_ID)}
            shard = ShardId(max({FIRST_SHARD} | created_ids | registered_ids) + 1)

        name_key = _SHARD + desired_shard.name.encode()
        id_key = _ID + b"%d" % shard
        operations = [
            pb.Operation(set=pb.Set(key=name_key, value=_encode_shard(shard, desired_shard))),
            pb.Operation(set=pb.Set(key=id_key, value=desired_shard.name.encode())),
        ]
        # Version 0 requires that the key does not exist.
        conditions = [pb.Condition(key=key, expected_version=0) for key in (name_key, id_key)]

        written = await self._write(operations, timeout_s, conditions)
        if not written:
            raise NotAccepted(
                f"cannot create shard {desired_shard.name}: another shard was created concurrently; "
                "it is safe to retry"
            )
        return shard

    async def update_shard(
        self, shard: ShardId, previous: DesiredShard, desired_shard: DesiredShard, timeout_s: float
    ) -> None:
        """Change the desired placement of a shard from ``previous`` to ``desired_shard`` (compare-and-swap).

        Raises:
            NotAccepted: If the stored placement is no longer ``previous``, or the write was not accepted.
            OutcomeUnknown: If the change may have taken effect.
        """
        key = _SHARD + desired_shard.name.encode()
        operation = pb.Operation(set=pb.Set(key=key, value=_encode_shard(shard, desired_shard)))
        is_unchanged = pb.Condition(key=key, expected_value=_encode_shard(shard, previous))

        written = await self._write([operation], timeout_s, [is_unchanged])
        if not written:
            raise NotAccepted(
                f"cannot update shard {desired_shard.name}: it was modified concurrently; it is safe to retry"
            )

    async def delete_shard(self, shard: ShardId, name: str, timeout_s: float) -> None:
        """Mark a shard as deleted. The reconciler then deletes its replicas and all of their data."""
        # The ID's key stays. It marks the shard as deleted, and prevents the reuse of the ID.
        keys = [_SHARD + name.encode(), _SHARD_PLACEMENT + b"%d" % shard]
        await self._write(_deletions(keys), timeout_s)

    async def run(
        self, own: Callable[[], HostRecord], placements: Callable[[], Mapping[ShardId, ShardPlacement]]
    ) -> None:
        """Keep the registry up to date by calling `update_records` once a second, until canceled.

        The function ``own`` returns this host's current record. The function ``placements`` returns the
        observed placement of the shards.
        """
        guard = JobGuard("registry")
        while True:
            with guard:
                await self.update_records(own(), placements())
            await asyncio.sleep(_POLL_S)

    async def update_records(self, own: HostRecord, placements: Mapping[ShardId, ShardPlacement]) -> None:
        """Update this host's record in the registry if it differs from ``own``.

        On the leader, this method also deletes the records of former members and stores the shard placements
        in ``placements``.
        """
        first = self._host.status(FIRST_SHARD)
        status = self._host.status(self._shard)
        if first is None or status is None:
            return

        members = {member.name for member in first.membership.members}
        name = self._host.config.name
        if name in members and self.hosts().get(name) != own:
            row = pb.Set(key=_HOST + name.encode(), value=json.dumps(asdict(own)).encode())
            await self._write([pb.Operation(set=row)], _WRITE_TIMEOUT_S)

        if first.role is not Role.LEADER or status.role is not Role.LEADER:
            return

        stale_keys = self._non_member_keys(members)
        if stale_keys:
            await self._write(_deletions(stale_keys), _WRITE_TIMEOUT_S)

        recorded = self.placements()
        existing = self.shards()
        for shard, placement in placements.items():
            if shard in existing and recorded.get(shard) != placement:
                row = pb.Set(key=_SHARD_PLACEMENT + b"%d" % shard, value=_encode_placement(placement))
                await self._write([pb.Operation(set=row)], _WRITE_TIMEOUT_S)

    def _non_member_keys(self, members: Collection[str]) -> list[bytes]:
        """Return the registry keys to delete because their hosts are no longer in ``members``."""
        keys: list[bytes] = []
        for prefix in (_HOST, _DRAIN):
            keys += [prefix + name.encode() for name, _ in self._rows(prefix) if name not in members]
        return keys

    async def _write(
        self, operations: list[pb.Operation], timeout_s: float, conditions: Iterable[pb.Condition] = ()
    ) -> bool:
        """Apply ``operations`` atomically if all ``conditions`` hold. Return whether they held."""
        command = pb.Command(batch=pb.Batch(operations=operations, conditions=conditions))
        response = await self._bus.propose(self._shard, command.SerializeToString(), timeout_s)
        return pb.WriteResult.FromString(response).done

    def _rows(self, prefix: bytes) -> Iterator[tuple[str, bytes]]:
        """Yield each key that starts with ``prefix``, without that prefix, together with its value."""
        machine = self._machine()
        return iter(()) if machine is None else _rows(machine, prefix)

    def _machine(self) -> KvMachine | None:
        """Return the registry's local state machine, or None if it is missing or unreadable."""
        try:
            machine = self._host.machine(self._shard)
        except NotLeader, ReadFailed:
            return None
        assert isinstance(machine, KvMachine)
        return machine


def shards_in(machine: KvMachine) -> dict[ShardId, DesiredShard]:
    """Read the desired placement of each user-created shard from the registry's state machine."""
    shards = {}
    for name, value in _rows(machine, _SHARD):
        decoded: dict[str, Any] = json.loads(value)
        tags, voters, readers, avoided = (frozenset(decoded[each]) for each in _SETS)
        shards[ShardId(decoded["id"])] = DesiredShard(
            name, decoded["copies"], decoded["spread"], tags, voters, readers, avoided
        )
    return shards


def _rows(machine: KvMachine, prefix: bytes) -> Iterator[tuple[str, bytes]]:
    for item in machine.scan(prefix, _MAX_ROWS).items:
        yield item.key.removeprefix(prefix).decode(), item.value


def build_delete_hosts_command(machine: KvMachine) -> bytes:
    """Return a command that deletes all information about hosts from the registry.

    The command deletes the host records, the draining flags and the recorded shard placements. It prepares
    the registry for use by a new cluster, which has different hosts.
    """
    keys: list[bytes] = []
    for prefix in (_HOST, _DRAIN, _SHARD_PLACEMENT):
        keys += [item.key for item in machine.scan(prefix, _MAX_ROWS).items]
    return pb.Command(batch=pb.Batch(operations=_deletions(keys))).SerializeToString()


def _encode_shard(shard: ShardId, desired_shard: DesiredShard) -> bytes:
    sets = {name: sorted(getattr(desired_shard, name)) for name in _SETS}
    fields = {"id": shard, "copies": desired_shard.replica_count, "spread": desired_shard.spread, **sets}
    return json.dumps(fields).encode()


def _encode_placement(placement: ShardPlacement) -> bytes:
    # The stored key for the learners is "listeners", which peers of every release read.
    fields = {"leader": placement.leader, "voters": placement.voters, "listeners": placement.learners}
    return json.dumps(fields).encode()


def _decode_placement(decoded: Mapping[str, Any]) -> ShardPlacement:
    return ShardPlacement(decoded["leader"], tuple(decoded["voters"]), tuple(decoded["listeners"]))


def _deletions(keys: Iterable[bytes]) -> list[pb.Operation]:
    return [pb.Operation(delete=pb.Delete(key=key)) for key in keys]
