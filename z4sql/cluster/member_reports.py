"""Sends each member's status to the leader every second, and handles low disk space.

A peer is *low* if it has less free space than its reserve. A low peer logs a warning, retains as little data
as possible, and transfers leadership to a member with enough space. Unless a majority has enough space, the
leader rejects creates. Other writes are small or free up space, so they fit into the reserves.

If the other peers form a majority, a low peer stops accepting log entries when only a quarter of its reserve
is left. It catches up once it has space again.

The leader reports to all members which peers are low. For a key-value store that is replicated to only some
peers, every peer rejects new values unless a majority of the store's voters has enough space.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

import structlog
from grpc import StatusCode

from raftcore import Host, RaftError, ReplicaStatus, Role, ShardId
from raftcore.cluster.copies import ShardPlace, place_of
from raftcore.cluster.registry import Registry
from z4sql.cluster.disks import Disks, Room
from z4sql.cluster.host_metrics import HostWatch
from z4sql.cluster.shards import NAMES, TASKS
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import CallError
from z4sql.rpc.forwarding import Forwarding
from z4sql.rpc.health import Health
from z4sql.rpc.messages import parse, set_timestamp
from z4sql.rpc.methods import Context, Methods

_POLL_S: Final = 1.0
_POLL_FAST_S: Final = 0.1
"""Interval between disk checks while the free space is less than twice the reserve, in seconds."""
_TIMEOUT_S: Final = 1.0
_VALID_S: Final = 5.0
"""How long a report and the leader's response to it remain valid, in seconds."""
_SILENT_MS: Final = 3_000
"""Time without contact after which a follower is considered down, in milliseconds."""
_HAND_ON_PAUSE_S: Final = 5.0
_HAND_ON_TIMEOUT_S: Final = 2.0
_SAID_AGAIN_S: Final = 60.0
_FLOOR: Final = 4
"""The reserve divided by this number is the space that is kept for unavoidable writes."""
_SLACK: Final = 16
"""Hysteresis: a low disk recovers once its free space exceeds the reserve by the reserve divided by this."""
_MAX_DAMAGE_BYTES: Final = 250
_MB: Final = 1_000_000

_log = structlog.get_logger()


class Certificates(Protocol):
    """This peer's TLS certificates. `z4sql.server.security.Security` implements it."""

    def certificate_expiry_us(self) -> int:
        """Return the expiry time since the epoch, or 0 if TLS is disabled."""


class InjectedFaults(Protocol):
    """This peer's fault injection. `z4sql.services.faults.FaultSwitches` implements it."""

    def told(self) -> Sequence[str]:
        """Return a description of each active fault."""


class SqlProcess(Protocol):
    """This peer's SQL process. `z4sql.sql.supervisor.SqlSupervisor` implements it."""

    @property
    def running(self) -> bool: ...


class MemberReports:
    """Sends this peer's reports to the leader, and handles ReportMember when this peer is the leader.

    The keyword arguments are the components that a report describes. `sql` is None if SQL is disabled.
    """

    def __init__(
        self,
        host: Host,
        forwarding: Forwarding,
        registry: Registry,
        *,
        disks: Disks,
        host_watch: HostWatch,
        health: Health,
        certificates: Certificates,
        faults: InjectedFaults,
        sql: SqlProcess | None,
    ) -> None:
        self._host = host
        self._forwarding = forwarding
        self._registry = registry
        self._disks = disks
        self._host_watch = host_watch
        self._health = health
        self._certificates = certificates
        self._faults = faults
        self._sql = sql
        self._name = host.config.name
        self._told: dict[str, tuple[float, pb.MemberReport]] = {}
        """The latest report of each member and its `time.monotonic` time. Followers get only the low ones."""
        self._is_low = False
        self._trouble = ""
        """Why the disk is low, if the number of free bytes does not explain it."""
        self._low_said_s = 0.0
        self._handed_on_s = 0.0
        self._spared_s = -math.inf
        """When the leader last reported that a majority has disk space without this peer."""
        self._refusal = ""

    def register(self, methods: Methods) -> None:
        methods.unary(Rpc.REPORT_MEMBER, self.report_member)

    async def report_member(self, data: bytes, _context: Context) -> bytes:
        """Handle ReportMember by recording a member's report. Only the leader does so."""
        report = parse(pb.MemberReport, data)
        status = self._host.status()
        if status is None or status.role is not Role.LEADER:
            return b""
        self._note(report)
        return pb.MemberReportResponse(
            others_have_disk_space=self._is_majority(status, self._with_room(status) - {report.member_id}),
            low_disk_members=self._low(),
        ).SerializeToString()

    def of(self, member: str) -> pb.MemberReport | None:
        """Return the latest report of `member`, or None if this peer has no recent one."""
        said_s, report = self._told.get(member, (0.0, None))
        return report if time.monotonic() - said_s < _VALID_S else None

    @property
    def has_room(self) -> bool:
        """True if there is enough disk space for `check_room` to allow creating tasks."""
        return not self._refusal

    def check_room(self, shard: ShardId = TASKS) -> None:
        """Check that there is enough disk space to add data to `shard`.

        For the built-in shards, which every peer replicates, only the leader can detect a shortage.

        Raises:
            CallError: RESOURCE_EXHAUSTED if too many of the shard's voters are low on disk space.
        """
        refusal = self._refusal if shard in NAMES else self._refusal_of_store(shard)
        if refusal:
            raise CallError(StatusCode.RESOURCE_EXHAUSTED, refusal, reason="DISK_LOW")

    def _refusal_of_store(self, shard: ShardId) -> str:
        """Return why writes to `shard` are rejected, or an empty string if most of its voters have space."""
        if not (low := self._low()):
            return ""
        status = self._host.status(shard)
        known = self._registry.places().get(shard, ShardPlace())
        voters = (known if status is None else place_of(status.membership)).voters
        low = [one for one in low if one.member_id in voters]
        if 2 * (len(voters) - len(low)) > len(voters):
            return ""
        return (
            "cannot write values until a majority of this store's peers have enough disk space: "
            f"{_figures(low)}. Delete keys or add disk space, then retry"
        )

    def _low(self) -> list[pb.MemberReport]:
        """Return the recent reports of the members that are low on disk space, sorted by name."""
        reports = (self.of(name) for name in sorted(self._told))
        return [report for report in reports if report is not None and report.disk_low]

    async def run(self) -> None:
        """Periodically check the disks, react to low space and report to the leader, until cancelled."""
        while True:
            pause_s = _POLL_S
            try:
                room = await asyncio.to_thread(self._look)
                self._act_on(room)
                await self._report(room)
                if room.free_bytes < 2 * room.reserve_bytes:
                    pause_s = _POLL_FAST_S
            except OSError as problem:
                _log.error("disk_check_failed", error=str(problem))
            except Exception:
                # Membership and the local state can change at any time. No error may stop the reports.
                _log.exception("member_report_failed")
            await asyncio.sleep(pause_s)

    @property
    def _is_spared(self) -> bool:
        """True if the leader recently confirmed that the other peers form a majority with enough space."""
        return time.monotonic() - self._spared_s < _VALID_S

    def _look(self) -> Room:
        # A purge frees space only after a majority has written it to the log.
        self._disks.share_ballast(needed=not self._is_spared)
        self._disks.take_ballast()
        return self._disks.tightest()

    def _act_on(self, room: Room) -> None:
        slack_bytes = room.reserve_bytes // _SLACK if self._is_low else 0
        has_little = room.spare_bytes < slack_bytes
        # Some file system quotas can only be detected by a failed write.
        was_low, self._is_low = self._is_low, has_little or self._host.lacks_room
        self._trouble = ""
        if self._is_low and (room.lacks_inodes or not has_little):
            self._trouble = "few inodes are left" if room.lacks_inodes else "a disk quota may be exhausted"
        now_s = time.monotonic()
        if self._is_low and (not was_low or now_s - self._low_said_s > _SAID_AGAIN_S):
            self._low_said_s = now_s
            _log.warning(
                "disk_low",
                directory=str(room.directory),
                free_bytes=room.free_bytes,
                reserve_bytes=room.reserve_bytes,
                error=self._trouble or None,
            )
        elif was_low and not self._is_low:
            _log.info("disk_space_recovered", directory=str(room.directory), free_bytes=room.free_bytes)
        self._host.save_space(saving=self._is_low)
        reading = self._host_watch.latest
        # Give the state priority over the log, because entries must be applied before the log can be
        # truncated.
        is_stuck = self._is_low and reading is not None and reading.report.stalled
        has_none = room.free_bytes < room.reserve_bytes // _FLOOR
        self._host.hold_log(held=self._is_spared and (is_stuck or has_none))

    async def _report(self, room: Room) -> None:
        report = pb.MemberReport(
            member_id=self._name,
            disk_free_bytes=room.free_bytes,
            disk_reserve_bytes=room.reserve_bytes,
            disk_low=self._is_low,
            disk_error=self._trouble,
            state=self._health.state,
            faults=self._faults.told(),
            sql_down=self._sql is not None and not self._sql.running,
            state_damage=self._describe_damage(),
        )
        if ends_us := self._certificates.certificate_expiry_us():
            set_timestamp(report.certificate_expires_at, ends_us)
        self._note(report)
        status = self._host.status()
        if status is None:
            return
        if self._is_low:
            await self._leave_stores()
        if status.role is Role.LEADER:
            self._spared_s = -math.inf
            await self._lead(status)
            return
        self._refusal = ""
        if not status.leader:
            # Without a leader, the others may not form a majority, so this peer accepts entries again.
            self._spared_s = -math.inf
            return
        try:
            answer = await self._forwarding.ask(
                Rpc.REPORT_MEMBER, report.SerializeToString(), _TIMEOUT_S, wait_s=_POLL_S
            )
        except CallError as problem:
            _log.debug("member_report_not_delivered", reason=problem.message)
            return
        said = (
            pb.MemberReportResponse() if answer is None else pb.MemberReportResponse.FromString(answer.data)
        )
        self._told.clear()
        for one in (*said.low_disk_members, report):
            self._note(one)
        can_spare = said.others_have_disk_space and all(self._heirs(store) for _, store in self._stores())
        self._spared_s = time.monotonic() if can_spare else -math.inf

    def _describe_damage(self) -> str:
        if not (damage := self._host.damage()):
            return ""
        names = ", ".join(NAMES.get(shard, f"shard {shard}") for shard in damage)
        text = f"{names}: {next(iter(damage.values())).error}"
        return text.encode()[:_MAX_DAMAGE_BYTES].decode(errors="ignore")

    def _note(self, report: pb.MemberReport) -> None:
        self._told[report.member_id] = (time.monotonic(), report)

    def _stores(self) -> Iterator[tuple[ShardId, ReplicaStatus]]:
        """Yield the ID and status of each user-created key-value shard in which this peer is a voter."""
        for created in self._host.created_shards():
            status = self._host.status(created.shard)
            if created.shard not in NAMES and status is not None and status.node in status.membership.voters:
                yield created.shard, status

    def _heirs(self, store: ReplicaStatus) -> set[str]:
        """Return the other voters of `store` that have disk space, or an empty set if they are no
        majority.
        """
        low = {report.member_id for report in self._low()}
        heirs = set(place_of(store.membership).voters) - low - {self._name}
        return heirs if self._is_majority(store, heirs) else set()

    async def _leave_stores(self) -> None:
        """Transfer the leadership of each key-value store that has a healthy majority without this peer."""
        for shard, store in self._stores():
            if store.role is Role.LEADER and (heirs := self._heirs(store)):
                await self._hand_on(store, heirs, shard)

    async def _lead(self, status: ReplicaStatus) -> None:
        """Decide whether to reject creates, and transfer leadership if this leader is low on disk space."""
        with_room = self._with_room(status)
        low = self._low()
        refusal = ""
        if low and not self._is_majority(status, with_room):
            refusal = (
                "cannot create or update tasks until a majority of peers have enough disk space: "
                f"{_figures(low)}. Purge tasks or add disk space, then retry"
            )
        if bool(refusal) != bool(self._refusal):
            _log.warning(
                "creates_rejected" if refusal else "creates_accepted", low=[one.member_id for one in low]
            )
        self._refusal = refusal
        now_s = time.monotonic()
        heirs = with_room - self._registry.draining()
        if self._is_low and heirs and now_s - self._handed_on_s > _HAND_ON_PAUSE_S:
            self._handed_on_s = now_s
            await self._hand_on(status, heirs)

    async def _hand_on(self, status: ReplicaStatus, heirs: set[str], shard: ShardId = TASKS) -> None:
        matches = {member.name: status.match.get(member.id, 0) for member in status.membership.members}
        furthest = max(heirs, key=lambda name: matches[name])
        try:
            await self._host.transfer_leadership(furthest, _HAND_ON_TIMEOUT_S, shard)
        except RaftError as problem:
            _log.warning("leadership_transfer_failed", to=furthest, reason=str(problem))
            return
        _log.info("leadership_transferred", to=furthest, reason="disk_low")

    def _with_room(self, status: ReplicaStatus) -> set[str]:
        """Return the names of the reachable voters that have not reported low disk space."""
        reading = self._host_watch.latest
        followers = () if reading is None else reading.report.followers
        silent = {each.node for each in followers if each.last_contact_ms > _SILENT_MS}
        return {
            member.name
            for member in status.membership.members
            if member.id in status.membership.voters
            and member.id not in silent
            and not ((report := self.of(member.name)) is not None and report.disk_low)
        }

    def _is_majority(self, status: ReplicaStatus, names: set[str]) -> bool:
        return 2 * len(names) > len(status.membership.voters)


def _figures(low: list[pb.MemberReport]) -> str:
    return ", ".join(
        f"{one.member_id} is low on disk space ({one.disk_error})"
        if one.disk_error
        else (
            f"{one.member_id} has {one.disk_free_bytes / _MB:.0f} MB free (reserve: "
            f"{one.disk_reserve_bytes / _MB:.0f} MB)"
        )
        for one in low
    )
