"""The registry of a cluster: its hosts and its shards, and how they are to be used.

That is a key-value store in a shard of its own. Every host has that shard, reads in its own copy, and keeps
its own record there. Keys, and what they have as JSON:

    host/NAME     a `HostRecord`
    drain/NAME    nothing: the host is to be emptied
    placement     how many hosts vote, and when a silent one is replaced
    shard/NAME    the id of a shard that some hosts have, and how many copies are to be where
    id/ID         the name that it was created with; without a `shard/NAME` of that id it is deleted
    place/ID      a `ShardPlace`: who had it when that changed last
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final

import structlog

from raftcore import FIRST_SHARD, Host, NotAccepted, NotLeader, ReadFailed, Role, ShardId
from raftcore.cluster.bus import Bus
from raftcore.cluster.copies import ShardPlace, place_of
from raftcore.cluster.placement import (
    READER,
    REPLACE_AFTER_US,
    DesiredHost,
    DesiredShard,
    DesiredState,
    enough_vote,
)
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.machine import KvMachine

log = structlog.get_logger()

_HOST: Final = b"host/"
_DRAIN: Final = b"drain/"
_PLACEMENT: Final = b"placement"
_SHARD: Final = b"shard/"
_ID: Final = b"id/"
_PLACE: Final = b"place/"
_SETS: Final = ("tags", "voters", "readers", "avoided")
"""Of a `DesiredShard`."""
_POLL_S: Final = 1.0
_WRITE_S: Final = 5.0
_ROWS_MAX: Final = 10_000


@dataclass(slots=True, frozen=True)
class HostRecord:
    """What a host says of itself when it starts."""

    addresses: Mapping[str, str] = field(default_factory=dict)
    """HOST:PORT of its listeners, by what they serve."""
    tags: tuple[str, ...] = ()
    release: str = ""


class Registry:
    """One host's access to the registry; every method belongs to the host's loop."""

    def __init__(self, host: Host, bus: Bus, shard: ShardId) -> None:
        self._host = host
        self._bus = bus
        self._shard = shard

    # -- as this host has it; nothing while it has no replica

    def hosts(self) -> dict[str, HostRecord]:
        """By name."""
        records = {}
        for name, value in self._rows(_HOST):
            known = json.loads(value)
            records[name] = HostRecord(known["addresses"], tuple(known["tags"]), known["release"])
        return records

    def readers(self) -> set[str]:
        """Return the names of the hosts that are permanent learners."""
        return {name for name, record in self.hosts().items() if READER in record.tags}

    def draining(self) -> set[str]:
        """Names of hosts that are to be emptied."""
        return {name for name, _ in self._rows(_DRAIN)}

    def desired_state(self) -> DesiredState:
        draining = self.draining()
        hosts = {
            name: DesiredHost(frozenset(record.tags), name in draining)
            for name, record in self.hosts().items()
        }
        shards = self.shards() | {
            shard: DesiredShard(name, is_deleted=True) for shard, name in self._deleted().items()
        }
        for _, value in self._rows(_PLACEMENT):
            known = json.loads(value)
            return DesiredState(hosts, known["voters"], known["replace_after_us"], shards)
        return DesiredState(hosts, shards=shards)

    def shards(self) -> dict[ShardId, DesiredShard]:
        """Those that somebody created, and how many copies are to be where."""
        machine = self._machine()
        return {} if machine is None else shards_in(machine)

    def shard(self, name: str) -> ShardId | None:
        """The id of one that somebody created."""
        return next((shard for shard, wanted in self.shards().items() if wanted.name == name), None)

    def is_deleted(self, name: str) -> bool:
        """Whether there was a shard of that name, and is none."""
        return self.shard(name) is None and name in self._deleted().values()

    def places(self) -> dict[ShardId, ShardPlace]:
        """Who has these shards, as it was known last."""
        return {ShardId(int(name)): _place(json.loads(value)) for name, value in self._rows(_PLACE)}

    def holders(self, shard: ShardId) -> list[str]:
        """Who has a copy, as it was known last, the leader first; of a new one, who began it."""
        place = self.places().get(shard)
        if place is None:
            try:
                created = self._host.created_shards()
            except NotLeader:
                return []
            begun = (place_of(each.membership) for each in created if each.shard == shard)
            place = next(begun, ShardPlace())
        names = (place.leader, *place.voters, *place.listeners)
        return list(dict.fromkeys(name for name in names if name))

    def _deleted(self) -> dict[ShardId, str]:
        there = self.shards()
        ids = {ShardId(int(number)): value.decode() for number, value in self._rows(_ID)}
        return {shard: name for shard, name in ids.items() if shard not in there}

    def has_enough_voters(self) -> bool:
        """Return True if the cluster has enough voters, so that a new host should join as a learner."""
        first = self._host.status(FIRST_SHARD)
        return first is not None and enough_vote(self.desired_state(), first.membership)

    # -- changes; :raises NotAccepted: nothing was done. :raises OutcomeUnknown: repeat it

    async def drain(self, name: str, *, is_draining: bool, timeout_s: float) -> None:
        """Have a host emptied, or used again."""
        key = _DRAIN + name.encode()
        operation = (
            pb.Operation(set=pb.Set(key=key)) if is_draining else pb.Operation(delete=pb.Delete(key=key))
        )
        await self._write([operation], timeout_s)

    async def place(
        self, *, voters: int = 0, replace_after_us: int = REPLACE_AFTER_US, timeout_s: float
    ) -> None:
        """See `DesiredState`."""
        value = json.dumps({"voters": voters, "replace_after_us": replace_after_us}).encode()
        await self._write([pb.Operation(set=pb.Set(key=_PLACEMENT, value=value))], timeout_s)

    async def create_shard(
        self, wanted: DesiredShard, timeout_s: float, *, shard: ShardId | None = None
    ) -> ShardId:
        """Have a new shard come into being, on as many hosts as it is to have copies.

        ``shard``: an id that no other one ever had; without it there will be one.

        :raises NotAccepted: also when there is one of that name, or somebody creates one at the same time.
        """
        if shard is None:
            taken = {created.shard for created in self._host.created_shards()} | {FIRST_SHARD}
            shard = ShardId(max(taken | {ShardId(int(number)) for number, _ in self._rows(_ID)}) + 1)
        keys = [_SHARD + wanted.name.encode(), _ID + b"%d" % shard]
        written = await self._write(
            [
                pb.Operation(set=pb.Set(key=keys[0], value=_encoded(shard, wanted))),
                pb.Operation(set=pb.Set(key=keys[1], value=wanted.name.encode())),
            ],
            timeout_s,
            [pb.Condition(key=key, expected_version=0) for key in keys],
        )
        if not written:
            raise NotAccepted(f"somebody else has just created a shard: ask again for {wanted.name}")
        return shard

    async def place_shard(
        self, shard: ShardId, former: DesiredShard, wanted: DesiredShard, timeout_s: float
    ) -> None:
        """Say anew how many copies of a shard are to be where.

        :raises NotAccepted: also when that is not as in ``former`` any more.
        """
        key = _SHARD + wanted.name.encode()
        written = await self._write(
            [pb.Operation(set=pb.Set(key=key, value=_encoded(shard, wanted)))],
            timeout_s,
            [pb.Condition(key=key, expected_value=_encoded(shard, former))],
        )
        if not written:
            raise NotAccepted(f"somebody else has just changed {wanted.name}")

    async def delete_shard(self, shard: ShardId, name: str, timeout_s: float) -> None:
        """Have a shard end, with all that it holds."""
        await self._write(_deletions([_SHARD + name.encode(), _PLACE + b"%d" % shard]), timeout_s)

    async def run(
        self, own: Callable[[], HostRecord], places: Callable[[], Mapping[ShardId, ShardPlace]]
    ) -> None:
        """`keep` every second, until cancelled."""
        while True:
            try:
                await self.keep(own(), places())
            except Exception as error:
                # Leaders come and go; nothing may end the attempts.
                log.debug("registry_not_written", reason=f"{type(error).__name__}: {error}")
            await asyncio.sleep(_POLL_S)

    async def keep(self, own: HostRecord, places: Mapping[ShardId, ShardPlace]) -> None:
        """Write this host's record if another one stands there.

        Leading, delete those of strangers, and write where shards are, as `Reconciler.places` tells it.
        """
        first, status = self._host.status(FIRST_SHARD), self._host.status(self._shard)
        if first is None or status is None:
            return
        members, name = {member.name for member in first.membership.members}, self._host.config.name
        if name in members and self.hosts().get(name) != own:
            value = json.dumps(asdict(own)).encode()
            await self._write([pb.Operation(set=pb.Set(key=_HOST + name.encode(), value=value))], _WRITE_S)
        if not first.role is status.role is Role.LEADER:
            return
        if gone := self._strangers(members):
            await self._write(_deletions(gone), _WRITE_S)
        known, there = self.places(), self.shards()
        for shard, place in places.items():
            if shard in there and known.get(shard) != place:
                value = json.dumps(asdict(place)).encode()
                row = pb.Set(key=_PLACE + b"%d" % shard, value=value)
                await self._write([pb.Operation(set=row)], _WRITE_S)

    def _strangers(self, members: Collection[str]) -> list[bytes]:
        """Keys about hosts that are no members."""
        return [
            prefix + name.encode()
            for prefix in (_HOST, _DRAIN)
            for name, _ in self._rows(prefix)
            if name not in members
        ]

    async def _write(
        self, operations: list[pb.Operation], timeout_s: float, conditions: Iterable[pb.Condition] = ()
    ) -> bool:
        """All of them, if all ``conditions`` hold; whether they did."""
        command = pb.Command(batch=pb.Batch(operations=operations, conditions=conditions))
        answer = await self._bus.propose(self._shard, command.SerializeToString(), timeout_s)
        return pb.WriteResult.FromString(answer).done

    def _rows(self, prefix: bytes) -> Iterator[tuple[str, bytes]]:
        """What stands behind a prefix, and the value."""
        machine = self._machine()
        return iter(()) if machine is None else _rows(machine, prefix)

    def _machine(self) -> KvMachine | None:
        """This host's copy; None while it has none."""
        try:
            machine = self._host.machine(self._shard)
        except (NotLeader, ReadFailed):
            return None
        assert isinstance(machine, KvMachine)
        return machine


def shards_in(machine: KvMachine) -> dict[ShardId, DesiredShard]:
    """The shards that somebody created, by a copy of the registry."""
    shards = {}
    for name, value in _rows(machine, _SHARD):
        known: dict[str, Any] = json.loads(value)
        tags, voters, readers, avoided = (frozenset(known[each]) for each in _SETS)
        shards[ShardId(known["id"])] = DesiredShard(
            name, known["copies"], known["spread"], tags, voters, readers, avoided
        )
    return shards


def _rows(machine: KvMachine, prefix: bytes) -> Iterator[tuple[str, bytes]]:
    for item in machine.scan(prefix, _ROWS_MAX).items:
        yield item.key.removeprefix(prefix).decode(), item.value


def forgetting_hosts(machine: KvMachine) -> bytes:
    """The command that removes all hosts from a state, for another cluster that begins with it."""
    keys = [item.key for prefix in (_HOST, _DRAIN, _PLACE) for item in machine.scan(prefix, _ROWS_MAX).items]
    return pb.Command(batch=pb.Batch(operations=_deletions(keys))).SerializeToString()


def _encoded(shard: ShardId, wanted: DesiredShard) -> bytes:
    sets = {name: sorted(getattr(wanted, name)) for name in _SETS}
    return json.dumps({"id": shard, "copies": wanted.copies, "spread": wanted.spread, **sets}).encode()


def _place(known: Mapping[str, Any]) -> ShardPlace:
    return ShardPlace(known["leader"], tuple(known["voters"]), tuple(known["listeners"]))


def _deletions(keys: Iterable[bytes]) -> list[pb.Operation]:
    return [pb.Operation(delete=pb.Delete(key=key)) for key in keys]
