"""Moves a cluster to its desired state by creating shards and changing their replicas and leaders.

The reconciler is active only on the leader of the first shard. It executes one step at a time, as planned by
`raftcore.cluster.placement`.

A *global* shard has a replica on every host. The leader of the first shard also leads all global shards, so
that their heartbeats can be sent together. A *partial* shard exists on only some hosts, and its steps run on
its own leader.

A departing host is removed from the first shard last. Otherwise, the other shards would be left with a voter
that never responds.
"""

import asyncio
import json
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, Protocol

import structlog

from raftcore import (
    FIRST_SHARD,
    Host,
    JobGuard,
    Member,
    Membership,
    MembershipError,
    NotLeader,
    OutcomeUnknown,
    PeerRejected,
    RaftError,
    ReplicaStatus,
    Role,
    ShardId,
    Unreachable,
)
from raftcore.cluster.divergence import DivergenceMonitor
from raftcore.cluster.partial_shards import (
    STEP_TIMEOUT_S,
    TRANSFER_TIMEOUT_S,
    PartialShards,
    RemoteHosts,
    ShardPlacement,
    describe_placement,
    execute_step,
    find_leader,
    merge_reports,
    unready,
)
from raftcore.cluster.placement import (
    CreateShard,
    DesiredShard,
    DesiredState,
    EndReplica,
    ObservedState,
    PlacementPlan,
    RemoveReplica,
    Step,
    count_eligible_hosts,
    founders,
    has_enough_voters,
    has_other_leader_candidate,
    next_step,
    next_step_without,
    plan,
)

log = structlog.get_logger()

_POLL_S: Final = 1.0
_HELLO_TIMEOUT_S: Final = 1.0
_JOIN_TIMEOUT_S: Final = 10.0
_PAUSE_S: Final = 0.05
_RETRY_S: Final = 1.0
"""The delay before a failed step is retried, in seconds."""
_FAILURE_REPORT_S: Final = 10.0
"""How long a failed placement change is listed among the problems in `Reconciler.plan`, in seconds."""
_LEADERLESS_S: Final = 5.0
"""How long a shard must have no leader before it is reported as leaderless, in seconds.

A normal election finishes sooner, so it is not reported.
"""
_LEAD_METHOD: Final = "lead a shard"


class ShardCommands(Protocol):
    """The interface through which the reconciler builds the application's command to create a shard."""

    def create_shard(self, shard: ShardId, membership: Membership) -> bytes:
        """Return the command that creates ``shard`` with the given initial members."""


class LeaderStatus(Protocol):
    """The interface through which the application reports whether it is ready to act as the leader."""

    @property
    def is_ready_leader(self) -> bool:
        """True if this host is the leader and may propose the command that creates a shard."""


class PlacementRecords(Protocol):
    """The stored placement of a cluster. `raftcore.cluster.registry.Registry` implements it."""

    def desired_state(self) -> DesiredState:
        """Return the hosts and shards that the cluster should have."""

    def placements(self) -> Mapping[ShardId, ShardPlacement]:
        """Return the leader, voters and learners of each shard, as last recorded in the replicated state.

        The result may be out of date. For example, it may have been recorded by another host that managed the
        cluster before this one.
        """


class Reconciler:
    """Moves the cluster toward its desired state, one step at a time.

    All methods must be called on the host's event loop.

    Args:
        host: The local host.
        global_shards: The shards, other than the first, that have a replica on every host.
        commands: Builds the commands that create shards.
        leader: No shard is created until it reports that this host is ready.
        records: Provides the desired state and the last known placement.
    """

    def __init__(
        self,
        host: Host,
        global_shards: Sequence[ShardId],
        commands: ShardCommands,
        leader: LeaderStatus,
        records: PlacementRecords,
    ) -> None:
        self._records = records
        self._failed: dict[Step, tuple[float, str]] = {}
        """The time (by `time.monotonic`) and the error message of each step that failed recently."""
        self._host = host
        self._global_shards = dict.fromkeys(global_shards, DesiredShard())
        self.divergence = DivergenceMonitor(host, global_shards)
        self._others = RemoteHosts(host)
        self._partial_shards = PartialShards()
        """The latest observed state of the partial shards, which have replicas on only some hosts."""
        self._placements: dict[ShardId, tuple[ShardPlacement, float]] = {}
        """The last known placement of each shard, with the `time.monotonic` value at which it was observed.

        Shards that are replicated on every host are omitted.
        """
        self._commands = commands
        self._leader = leader
        self._changing = asyncio.Lock()
        """A lock that blocks placement changes, such as shard creation, while a host is being removed."""
        self._wakeup = asyncio.Event()
        """The event that makes `run` check for the next step immediately."""
        host.serve(_LEAD_METHOD, self._on_leadership_request)

    async def run(self) -> None:
        """Execute placement changes in a loop until canceled.

        The loop is idle unless this host is the leader of `FIRST_SHARD`.
        """
        guard = JobGuard("placement")
        while True:
            is_done = True
            # A halted replica of the registry would look like an empty desired state.
            is_halted = any(map(self._host.is_halted, (FIRST_SHARD, *self._global_shards)))
            if self._is_leader(FIRST_SHARD) and not is_halted:
                with guard:
                    async with self._changing:
                        is_done = await self._reconcile_once()
            else:
                # Discard the observations, which become stale while another host is in charge.
                self._partial_shards = PartialShards()
                self._placements = {}
                self.divergence.check()

            wait_s = _POLL_S if is_done else _PAUSE_S
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wakeup.wait()
            self._wakeup.clear()

    async def plan(self) -> PlacementPlan:
        """Return the upcoming placement steps and the obstacles to the desired state.

        Raises:
            NotLeader: If this host is not the leader of the first shard.
        """
        await self._observe_partial_shards()
        # An election may be in progress, and the plan depends on its result.
        while any(self.placements()[shard].leader for _, shard in self._blocked_drains()):
            await asyncio.sleep(_PAUSE_S)
            await self._observe_partial_shards()

        desired = self._desired_state()
        observed = replace(self._observe(), failed=())
        planned = plan(desired, observed, _now())

        blocked = [
            f"cannot move the replica of {_name(desired, shard)} from {name}: the shard has no leader"
            for name, shard in self._blocked_drains()
        ]
        problems = dict.fromkeys(reason for _, reason in self._failed.values())
        return replace(planned, obstacles=(*planned.obstacles, *blocked, *problems))

    def _blocked_drains(self) -> list[tuple[str, ShardId]]:
        """Return the voting replicas that block the draining of a host, as (host name, shard ID) pairs.

        These replicas cannot be moved because their shard has no leader.
        """
        hosts = self._records.desired_state().hosts
        blocked: list[tuple[str, ShardId]] = []
        for shard, (placement, _) in self._placements.items():
            if shard in self._partial_shards.led:
                continue
            for name in placement.voters:
                if name in hosts and hosts[name].is_draining:
                    blocked.append((name, shard))
        return blocked

    def check_drain(self, name: str) -> None:
        """Verify that another host could be the leader if the host ``name`` were drained.

        Raises:
            MembershipError: If no other host is eligible and reachable.
            NotLeader: If this host is not the leader of the first shard.
        """
        if not has_other_leader_candidate(self._desired_state(), self._observe(), _now(), name):
            raise MembershipError(f"cannot drain {name}: no other peer is eligible to be the leader")

    def count_eligible_hosts(self, desired_shard: DesiredShard) -> int:
        """Return how many hosts are eligible to be voters of the new shard ``desired_shard``.

        Raises:
            NotLeader: If this host is not the leader of the first shard.
        """
        return count_eligible_hosts(desired_shard, self._desired_state(), self._observe(), _now())

    def wake(self) -> None:
        """Make `run` check for the next step immediately instead of at its next poll."""
        self._wakeup.set()

    async def add_member(self, name: str, address: str, timeout_s: float) -> None:
        """Add a host to the cluster, and wait until it has also joined the global shards.

        Global shards have a replica on every host. Until the new host votes in these shards, they tolerate
        fewer failures than the size of the cluster suggests. After waiting `_JOIN_TIMEOUT_S` seconds, the
        call logs a warning and returns anyway.

        The host becomes a voter, unless the cluster already has enough voters. The arguments and errors are
        the same as for `Host.add_member`.
        """
        as_learner = has_enough_voters(self._records.desired_state(), self._membership(FIRST_SHARD))
        add = self._host.add_learner if as_learner else self._host.add_member
        await add(name, address, timeout_s)

        try:
            async with asyncio.timeout(_JOIN_TIMEOUT_S):
                while not self._is_in_all_global_shards(name):
                    self.wake()
                    await asyncio.sleep(_PAUSE_S)
        except TimeoutError:
            log.warning("member_shard_join_timed_out", member=name, waited_s=_JOIN_TIMEOUT_S)

    def _is_in_all_global_shards(self, name: str) -> bool:
        """Return True if the host ``name`` has joined all shards that are replicated on every host.

        The host must have the same role (voter or learner) in each of these shards as in the first shard.
        """
        shards = {created.shard for created in self._host.created_shards()} & self._global_shards.keys()
        if self._leader.is_ready_leader and shards != self._global_shards.keys():
            # This host is about to create the missing shards.
            return False

        memberships = [self._membership(shard) for shard in shards if self._host.status(shard) is not None]
        should_vote = _is_voter(self._membership(FIRST_SHARD), name)
        if len(memberships) != len(shards):
            return False
        return all(_is_voter(membership, name) is should_vote for membership in memberships)

    async def remove_member(self, name: str, timeout_s: float, *, force: bool = False) -> None:
        """Remove a host from every shard. The first shard, which defines the cluster, is changed last.

        Args:
            name: The name of the host.
            timeout_s: How long to wait, in seconds.
            force: Whether to skip the safety checks. By default, the call first verifies that each shard that
                is replicated on every host would keep a quorum without this host.

        Raises:
            NotLeader: If this host is not the leader of the first shard.
            MembershipError: If the host is unknown, or a shard has no leader or would lose its quorum.
            ReadFailed: If this host could not confirm its leadership in time.
            OutcomeUnknown: If a change was not committed in time.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        async with self._changing:
            # A new leader may not have applied the creation of a recent shard yet.
            await self._host.barrier(timeout_s)

            # Only a leader can remove a member, so this host must lead every global shard.
            shards: list[ShardId] = []
            for created in self._host.created_shards():
                if created.shard not in self._global_shards:
                    continue
                if await self._acquire_leadership(created.shard, deadline_s):
                    if any(member.name == name for member in self._membership(created.shard).members):
                        shards.append(created.shard)
                elif not force:
                    raise MembershipError(
                        f"cannot remove {name}: shard {created.shard} has no available leader and would "
                        "permanently lose a voter. The membership is unchanged; retry when the shard has a "
                        "leader"
                    )
            shards.append(FIRST_SHARD)

            if not force:
                await asyncio.gather(*(self._host.check_removal(name, shard) for shard in shards))

            await self._move_replicas_away(name, deadline_s, force=force)
            for shard in shards:
                left_s = max(0.1, deadline_s - loop.time())
                await self._host.remove_member(name, left_s, shard=shard, force=force)

    async def _move_replicas_away(self, name: str, deadline_s: float, *, force: bool) -> None:
        """Move the replicas of the host ``name`` to other hosts.

        Shards that are replicated on every host are skipped.

        Raises:
            MembershipError: If a shard would lose its only replica or its quorum, unless ``force`` is true.
        """
        loop = asyncio.get_running_loop()
        election_deadline_s = min(deadline_s, loop.time() + self._leader_wait_s)
        while True:
            await self._observe_partial_shards()
            desired = self._desired_state()
            observed = self._observe()

            leaderless = [
                shard
                for shard, (placement, _) in self._placements.items()
                if name in placement.voters and shard not in self._partial_shards.led
            ]
            if leaderless and not force and loop.time() > election_deadline_s:
                shard_name = _name(desired, leaderless[0])
                raise MembershipError(
                    f"cannot remove {name}: {shard_name} has no leader and would "
                    "permanently lose a voter. Retry when the shard has a leader, or delete the shard if "
                    "its other replicas are lost"
                )

            step: Step | None = next_step_without(desired, observed, _now(), name)
            if step is None:
                # A step may become possible after an election, or once a failed step can be retried.
                if (leaderless or observed.failed) and not force and loop.time() < deadline_s:
                    await asyncio.sleep(_PAUSE_S)
                    continue

                # The planner cannot move the remaining replicas, so remove them without a replacement.
                shards_on_host = [
                    shard
                    for shard, report in self._partial_shards.led.items()
                    if any(member.name == name for member in report.membership.members)
                ]
                if not shards_on_host:
                    return
                step = RemoveReplica(shards_on_host[0], name)

            try:
                await self._execute(step)
            except RaftError as error:
                if force:
                    return
                if isinstance(step, RemoveReplica) or loop.time() > deadline_s:
                    shard_name = _name(desired, step.shard)
                    raise MembershipError(
                        f"cannot move the replica of {shard_name} from {name} to another peer: {error}"
                    ) from error
                self._failed[step] = time.monotonic(), str(error)

    def placements(self) -> Mapping[ShardId, ShardPlacement]:
        """Return the last observed leader, voters and learners of each shard.

        Shards that are replicated on every host are omitted. The result is empty unless this host is the
        leader of `FIRST_SHARD`, or was until very recently.
        """
        now_s = time.monotonic()
        return {
            shard: placement if now_s - seen_s < _LEADERLESS_S else replace(placement, leader="")
            for shard, (placement, seen_s) in self._placements.items()
        }

    async def _reconcile_once(self) -> bool:
        """Observe the cluster and execute the next step. Return True if there was nothing to do."""
        self.divergence.check()

        # Inspect the global shards that this host leads, and request the leadership of the others.
        lost: dict[ShardId, list[str]] = {}
        for created in self._host.created_shards():
            shard = created.shard
            if shard not in self._global_shards:
                continue
            if self._is_leader(shard):
                lost[shard] = await self._find_lost_replicas(shard)
            elif shard not in self._host.damage():
                await self._request_leadership(shard)

        await self._observe_partial_shards()
        observed = self._observe()
        step = next_step(self._desired_state(), replace(observed, lost={**observed.lost, **lost}), _now())
        if step is None:
            # A new leader is ready to create the missing shards within moments.
            return self._global_shards.keys() <= set(observed.created)

        # Log a step that keeps failing only once at the info level.
        emit = log.debug if step in self._failed else log.info
        emit("placement_step_started", step=repr(step))
        try:
            await self._execute(step)
        except RaftError as error:
            self._failed[step] = time.monotonic(), str(error)
            emit("placement_step_failed", step=repr(step), reason=str(error))
        return False

    def _desired_state(self) -> DesiredState:
        desired = self._records.desired_state()
        return replace(desired, shards={**self._global_shards, **desired.shards})

    async def _observe_partial_shards(self) -> None:
        """Query the hosts for the current placement of the partial shards, which exist on only some hosts."""
        partial = [each for each in self._host.created_shards() if each.shard not in self._global_shards]
        if not partial:
            self._partial_shards = PartialShards()
            self._placements = {}
            return

        first = self._membership(FIRST_SHARD)
        desired = self._records.desired_state()
        reports = await self._others.replicas([created.shard for created in partial], self._reachable_hosts())
        deleted = {shard for shard, desired_shard in desired.shards.items() if desired_shard.is_deleted}
        partial_shards = merge_reports(reports, partial, deleted, first)
        self._partial_shards = partial_shards

        # A shard without a leader retains its previous placement, with the time of that observation.
        now_s = time.monotonic()
        for created in partial:
            shard = created.shard
            report = partial_shards.led.get(shard)
            if shard in deleted:
                self._placements.pop(shard, None)
            elif report is not None:
                placement = describe_placement(report.membership, partial_shards.leaders[shard])
                self._placements[shard] = (placement, now_s)
            elif shard not in self._placements:
                # Prefer the recorded placement, because the initial members may have left long ago.
                placement = self._records.placements().get(shard, describe_placement(created.membership))
                self._placements[shard] = (placement, now_s)

    def _observe(self) -> ObservedState:
        """Return the current placement as input for the planner.

        Raises:
            NotLeader: If this host is not the leader of the first shard.
        """
        host = self._host
        now_us = _now()
        status = host.status(FIRST_SHARD)
        if status is None or status.role is not Role.LEADER:
            raise NotLeader
        first = status.membership
        created = {each.shard for each in host.created_shards()}

        # A failure is reported for `_FAILURE_REPORT_S`, but it blocks its step only for `_RETRY_S`.
        now_s = time.monotonic()
        self._failed = {
            step: (failed_s, reason)
            for step, (failed_s, reason) in self._failed.items()
            if now_s - failed_s < _FAILURE_REPORT_S
        }
        blocked_steps = {step for step, (failed_s, _) in self._failed.items() if now_s - failed_s < _RETRY_S}

        # The global shards are observed locally, and the partial shards through the reports of their leaders.
        led_here = [shard for shard in self._global_shards if shard in created and self._is_leader(shard)]
        memberships = {shard: self._membership(shard) for shard in led_here}
        unready_names: dict[ShardId, Collection[str]] = {
            shard: unready(host, shard) for shard in (FIRST_SHARD, *led_here)
        }
        partial_shards = self._partial_shards
        for shard, report in partial_shards.led.items():
            memberships[shard] = report.membership
            unready_names[shard] = report.unready

        return ObservedState(
            first=first,
            leader=host.config.name,
            present={member.name for member in first.members if host.is_reachable(member.id)},
            last_contact_us={
                member.name: now_us - host.member_contact_age_us(member.id) for member in first.members
            },
            created=created,
            can_create=self._leader.is_ready_leader,
            others=memberships,
            leaders=partial_shards.leaders,
            strays=partial_shards.strays,
            lost=partial_shards.lost,
            unready=unready_names,
            failed=blocked_steps,
        )

    async def _execute(self, step: Step) -> None:
        """Execute a placement change on the host that is responsible for it.

        That host is normally the shard's leader. An `EndReplica` step runs on the host that has the replica.

        Raises:
            RaftError: If the step fails, or its outcome is unknown.
        """
        if isinstance(step, CreateShard):

            def command(members: Membership) -> bytes:
                chosen = founders(step, members)
                if not chosen.voters:
                    raise MembershipError(
                        f"cannot create the shard: its peers ({', '.join(step.names)}) have left the cluster"
                    )
                return self._commands.create_shard(step.shard, chosen)

            await self._host.create_shard(command)
            return

        if step.shard == FIRST_SHARD or step.shard in self._global_shards:
            await execute_step(self._host, step)
            return

        name = step.name if isinstance(step, EndReplica) else self._partial_shards.leaders[step.shard]
        executor = _find_member(self._host.cluster_members(), name)
        if executor is None:
            raise MembershipError(f"{name} is no longer a member of the cluster")

        # A deleted shard has no report. Its only steps are `EndReplica`, which ignore the index.
        report = self._partial_shards.led.get(step.shard)
        based_on = 0 if report is None else report.index
        await self._others.execute(step, executor, based_on)

    async def _find_lost_replicas(self, shard: ShardId) -> list[str]:
        """Return the names of the shard's members whose hosts are reachable but have lost their replica."""
        return [
            member.name
            for member in self._membership(shard).members
            if not self._host.is_reachable(member.id, shard) and await self._is_replica_lost(shard, member)
        ]

    async def _is_replica_lost(self, shard: ShardId, member: Member) -> bool:
        """Return True if the host of ``member`` confirms that it lacks that replica of ``shard``.

        A replica that its host is about to create automatically is not lost.
        """
        host = self._host
        parent = _find_member(self._reachable_hosts(), member.name)
        if parent is None:
            return False

        for created in host.created_shards():
            if created.shard == shard and created.is_founder(member.id, parent.id):
                return False

        try:
            found = await host.hello(parent.address, _HELLO_TIMEOUT_S)
        except Unreachable, PeerRejected:
            return False

        # Another host may be using the address, so its identity must match.
        is_verified = found.cluster_id == host.cluster_id and found.replica == parent.id
        return is_verified and (shard, member.id) not in found.replicas

    def _reachable_hosts(self) -> list[Member]:
        """Return the cluster's members, except those that this host, as the leader, cannot reach."""
        return [member for member in self._host.cluster_members() if self._host.is_reachable(member.id)]

    def _is_leader(self, shard: ShardId) -> bool:
        status = self._host.status(shard)
        return status is not None and status.role is Role.LEADER

    def _membership(self, shard: ShardId) -> Membership:
        """Return the membership of ``shard``, or raise `NotLeader` if this host has no replica of it."""
        status: ReplicaStatus | None = self._host.status(shard)
        if status is None:
            raise NotLeader
        return status.membership

    # -- leadership

    @property
    def _leader_wait_s(self) -> float:
        """How long a removal waits for a shard's leader. An election starts within two election timeouts."""
        return TRANSFER_TIMEOUT_S + 2 * self._host.config.latency_allowance_s

    async def _acquire_leadership(self, shard: ShardId, deadline_s: float) -> bool:
        """Request the leadership of ``shard`` for this host, and return True if it was obtained in time."""
        loop = asyncio.get_running_loop()
        deadline_s = min(deadline_s, loop.time() + self._leader_wait_s)
        while not self._is_leader(shard) and loop.time() < deadline_s:
            await self._request_leadership(shard)
            await asyncio.sleep(_PAUSE_S)
        return self._is_leader(shard)

    async def _request_leadership(self, shard: ShardId) -> None:
        """Ask the leader of ``shard`` to transfer leadership to this host.

        Do nothing if there is no leader, or if this host is stalled.
        """
        if self._host.stall:
            return

        name = self._host.config.name
        leader = await self._find_leader(shard)
        if leader is None or leader.name == name:
            return

        request = json.dumps([shard, name]).encode()
        try:
            await self._host.call(leader.address, _LEAD_METHOD, request, STEP_TIMEOUT_S)
        except (Unreachable, PeerRejected, OutcomeUnknown) as error:
            log.debug("leadership_transfer_failed", shard=shard, peer=leader.name, reason=str(error))

    async def _find_leader(self, shard: ShardId) -> Member | None:
        """Return the host that leads ``shard``, or None if there is none."""
        leader = self._host.leader(shard)
        if leader is not None:
            return leader

        # The local replica may be missing, or may have been removed without learning of it.
        hosts = self._reachable_hosts()
        reports = await self._others.replicas([shard], hosts)
        return _find_member(hosts, find_leader(reports, shard))

    async def _on_leadership_request(self, request: bytes) -> bytes:
        """Handle another host's request to become the leader of a shard that this host leads.

        The requesting host must be a voter in the first shard.
        """
        host = self._host
        shard_number, name = json.loads(request)
        shard = ShardId(shard_number)
        if not self._is_leader(shard):
            raise PeerRejected(f"{host.config.name} is not the leader of shard {shard}")

        successor = _find_member(host.cluster_members(), name)
        if successor is None or successor.id not in self._membership(FIRST_SHARD).voters:
            raise PeerRejected(f"cannot transfer leadership to {name}: it is not a voter")

        try:
            await self._prepare_successor(shard, successor)
            await host.transfer_leadership(name, TRANSFER_TIMEOUT_S, shard)
        except RaftError as error:
            raise PeerRejected(str(error)) from error
        return b""

    async def _prepare_successor(self, shard: ShardId, successor: Member) -> None:
        """Give the host ``successor`` a voting replica of ``shard``, which this host leads.

        The successor manages the cluster, but cannot repair its own replica until it leads the shard.

        Raises:
            RaftError: If a change fails, or the replica is not ready to become the leader.
        """
        host = self._host
        name = successor.name
        member = _find_member(self._membership(shard).members, name)
        if member is not None and await self._is_replica_lost(shard, member):
            # The host has lost its disk or missed its invitation. Only a new invitation creates a replica.
            await host.remove_member(name, STEP_TIMEOUT_S, shard=shard)
            member = None

        if member is None:
            await host.add_member(name, successor.address, STEP_TIMEOUT_S, shard=shard)
        elif member.id not in self._membership(shard).voters:
            await host.promote_member(name, STEP_TIMEOUT_S, shard=shard)
        elif name in unready(host, shard):
            # A transfer blocks writes, so do not start one that the target cannot complete.
            raise MembershipError(
                f"cannot transfer leadership to {name}: its replica of shard {shard} is unreachable or lags "
                "too far behind"
            )


def _find_member(members: Iterable[Member], name: str) -> Member | None:
    return next((member for member in members if member.name == name), None)


def _is_voter(membership: Membership, name: str) -> bool | None:
    """Return True if the member ``name`` is a voter, False for a learner, and None for a non-member."""
    return next((each.id in membership.voters for each in membership.members if each.name == name), None)


def _name(desired: DesiredState, shard: ShardId) -> str:
    return desired.shards[shard].name if shard in desired.shards else f"shard {shard}"


def _now() -> int:
    """Return the time of this host's monotonic clock, in microseconds."""
    return time.monotonic_ns() // 1000
