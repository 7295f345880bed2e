"""How a host without a cluster comes to one: it joins the one that is there, or forms it with others.

Every host is given the same addresses (`HostConfig.join`), and asks who is there, again and again:

- somebody belongs to a cluster: this host asks that cluster's leader to let it in;
- all are there, and none of them belongs to any: the one with the lowest address forms a cluster of one,
  and the others find it there; readers, which never vote, form none;
- anything else: nobody forms one. Whoever is silent may have what this host has lost.

So one cluster comes of it, or none, in whatever order the hosts start. A host that brings data of another
cluster, in which it is alone, ends. Without addresses a host waits to be invited, or forms a cluster alone
when it is told to.

A cluster may have been given up for one that a survivor formed out of its data. Whoever belongs to the former
one ends when it meets the survivor, with or without addresses. A copy of a cluster's data replaces nothing.

Before a host forms one it listens for a while: a host whose disk was lost looks like a fresh one, but the
members of its old cluster still dial it, and name it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, assert_never

import structlog

from raftcore.core.errors import WrongCluster
from raftcore.core.types import NO_NODE
from raftcore.host.context import HostContext, now
from raftcore.host.replicas import Replicas
from raftcore.transport.base import HostInfo, JoinRequest, MembershipClaim, PeerRefused, Unreachable
from raftcore.transport.grpc_transport import GrpcTransport, Reminders

log = structlog.get_logger()

_INVITED_WITHIN_S: Final = 2.0
"""A member that is being added is named too, until its invitation arrives."""
_CLAIMS_MAX: Final = 16
_HELLO_TIMEOUT_S: Final = 1.0
_REQUEST_TIMEOUT_S: Final = 8.0
_ASK_AGAIN_S: Final = 0.5
_POLL_S: Final = 10.0


@dataclass(slots=True, frozen=True)
class AddressAnswer:
    """Who is there at an address; without a ``host`` nobody is, as ``problem`` says."""

    address: str
    host: HostInfo | None
    problem: str = ""
    is_rejected: bool = False
    """Whether a host is running at the address, but rejected the request."""


@dataclass(slots=True, frozen=True)
class Form:
    """Form a cluster of one."""


@dataclass(slots=True, frozen=True)
class Ask:
    """Ask a leader to be let in. There may be more than one address: members differ while it changes."""

    leaders: tuple[str, ...]


@dataclass(slots=True, frozen=True)
class Wait:
    reason: str


Step = Form | Ask | Wait


def next_step(own: HostInfo, answers: Sequence[AddressAnswer]) -> Step:
    """What the host ``own`` does after it has asked everybody. Pure: hosts that see the same agree."""
    hosts = [answer.host for answer in answers if answer.host is not None]
    members = [
        host for host in hosts if host.cluster_id and not host.is_removed and host.process != own.process
    ]
    if own.cluster_id:
        members = [host for host in members if host.cluster_id == own.cluster_id]
    if members and own.has_seed:
        return Wait(
            f"{own.name} holds a restored state, and {members[0].name} at {members[0].address} belongs to a "
            "cluster: start it without the list, to be a cluster of its own beside that, or move the data of "
            "one of them away"
        )
    if members or own.cluster_id:
        return _step_to_cluster(members)
    if silent := [answer for answer in answers if answer.host is None]:
        return Wait("; ".join(answer.problem for answer in silent))
    if problem := _disagreement(own, answers):
        return Wait(problem)
    return _step_to_formation(own, hosts)


def _step_to_cluster(members: Sequence[HostInfo]) -> Step:
    replaced = {former for host in members for former in host.replaced_cluster_ids}
    clusters = {host.cluster_id: host for host in members if host.cluster_id not in replaced}
    if len(clusters) > 1:
        found = " and ".join(
            f"{host.name} at {host.address} to {cluster}" for cluster, host in sorted(clusters.items())
        )
        return Wait(
            f"there are two clusters: {found}; take one of them out of the list, or move its data away"
        )
    leaders = dict.fromkeys(host.leader for host in members if host.leader and host.cluster_id in clusters)
    if leaders:
        return Ask(tuple(leaders))
    names = " and ".join(sorted({host.name for host in members}))
    return Wait(
        f"the cluster of {names} has no leader" if names else "no other member of its cluster answers"
    )


def has_namesake(own: HostInfo, answers: Sequence[AddressAnswer]) -> bool:
    """Whether a member that is there has the name of ``own``, which belongs to no cluster yet."""
    members = [each.host for each in answers if each.host and each.host.cluster_id]
    return not own.cluster_id and any(
        host.name == own.name and host.address != own.address and not host.is_removed for host in members
    )


def conflict(own: HostInfo, other: HostInfo, *, is_listed: bool = True) -> str:
    """Why ``own`` ends, which looked for its cluster where ``other`` is; empty when it goes on.

    A cluster that was recovered goes on in the place of the former one. Otherwise, and only where ``own`` was
    told to look, who is alone gives way; of two of these, the one that did less. A copy of the other's state
    ends nobody, and gives way only where the original has a leader: that may be dead for good.
    """
    if own.cluster_id in other.replaced_cluster_ids:
        return (
            f"{other.name} at {other.address} goes on as cluster {other.cluster_id}, in the place of cluster "
            f"{own.cluster_id}, to which {own.name} belongs: move its data away, and start it again"
        )
    gone = (own.cluster_id, *own.replaced_cluster_ids, "")
    if other.is_removed or other.cluster_id in gone or own.cluster_id in other.former_cluster_ids:
        return ""
    if len(own.members) != 1 or not is_listed:
        return ""
    if other.cluster_id in own.former_cluster_ids:
        # Who was led from where the copy is now has yet to notice.
        if other.leader in ("", own.address):
            return ""
    elif len(other.members) == 1 and (other.commit, other.address) < (own.commit, own.address):
        return ""
    return (
        f"{own.name} belongs to cluster {own.cluster_id}, and {other.name} at {other.address}, which is on "
        f"its list, to cluster {other.cluster_id}: move the data of one of them away, and start it again"
    )


def duplicated(own: HostInfo, other: HostInfo) -> str:
    """Why ``own`` ends, which found ``other`` where the membership has itself; empty when it goes on.

    With a copy of a member's data it would vote in its place. Who is alone in its cluster harms nobody.
    """
    is_same = (other.cluster_id, other.replica) == (own.cluster_id, own.replica)
    if not is_same or other.process == own.process or len(own.members) < 2:
        return ""
    return (
        f"{own.name} runs at {other.address}, and the data here is a copy of what it has: stop it there "
        "before it is started here, or move the copy away"
    )


def superseded(own: HostInfo, hosts: Sequence[HostInfo], places: Container[str] = ()) -> str:
    """Why ``own`` ends, which has just started with old data; empty when it goes on.

    A copy of its cluster was put in the place of that, and has a leader; of ``hosts`` none knows one of the
    cluster itself. Once both have one, see `conflict`. The copy is on its list, and either at one of
    ``places``, where members are, or told to look for ``own``, too. Others are there for a drill.
    """
    leading = [host for host in hosts if host.leader]
    if not own.cluster_id or own.leader or any(host.cluster_id == own.cluster_id for host in leading):
        return ""
    for host in leading:
        is_copy = own.cluster_id in set(host.former_cluster_ids).difference(host.replaced_cluster_ids)
        is_in_place = host.address in places or own.address.lower() in _listed(host)
        if is_copy and is_in_place and host.address in own.join:
            return (
                f"{host.name} at {host.address} goes on as cluster {host.cluster_id} with a backup of "
                f"{own.cluster_id}, to which {own.name} belongs, and which has no leader: move the data of "
                f"{own.name} away, or end the other one, and start {own.name} again"
            )
    return ""


def _disagreement(own: HostInfo, answers: Sequence[AddressAnswer]) -> str:
    """Why hosts that are all new might still form two clusters; empty when they cannot."""
    reached: dict[str, str] = {}
    names: Counter[str] = Counter()
    for answer in answers:
        host = answer.host
        if host is None:
            continue
        if host.is_removed:
            return (
                f"{host.name} at {answer.address} was removed from cluster {host.cluster_id}, and still has "
                "its data: take it out of the list, or move that away"
            )
        if not host.join and not host.has_seed:
            return (
                f"{host.name} at {answer.address} was given no list: it waits to be added, or forms a cluster"
            )
        if _listed(host) != _listed(own):
            return f"{host.name} at {answer.address} was given another list: {', '.join(host.join)}"
        if host.process in reached:
            return f"{reached[host.process]} and {answer.address} are one host: list each host once"
        reached[host.process] = answer.address
        names[host.name] += 1
    name, count = names.most_common(1)[0]
    return f"{count} hosts are called {name}: give each a name of its own" if count > 1 else ""


def _step_to_formation(own: HostInfo, hosts: Sequence[HostInfo]) -> Step:
    seeded = [host for host in hosts if host.has_seed]
    if len(seeded) > 1:
        names = " and ".join(sorted(host.name for host in seeded))
        return Wait(f"{names} hold a restored state each: leave it with one, and move the others' data away")
    if all(host.is_reader for host in seeded or hosts):
        names = " and ".join(sorted(host.name for host in seeded or hosts))
        holding = "holds the restored state, and never votes" if seeded else "never vote"
        return Wait(f"{names} {holding}: a cluster is formed by a host that does")
    # A name that leads to many hosts is the address of none of them.
    candidates = seeded or [
        host for host in hosts if host.address.lower() in _listed(own) and not host.is_reader
    ]
    if not candidates:
        addresses = ", ".join(sorted(host.address for host in hosts))
        return Wait(f"the hosts have other addresses than the list: {addresses}; write them alike")
    former = min(candidates, key=lambda host: host.address.lower())
    if former.process == own.process:
        return Form()
    return Wait(f"{former.name} at {former.address} is about to form the cluster")


def _listed(host: HostInfo) -> frozenset[str]:
    return frozenset(address.lower() for address in host.join)


async def ask_who_is_there(transport: GrpcTransport, addresses: Iterable[str]) -> list[AddressAnswer]:
    """An answer for each address, in their order."""

    async def ask(address: str) -> AddressAnswer:
        try:
            return AddressAnswer(address, await transport.hello(address, _HELLO_TIMEOUT_S))
        except (Unreachable, PeerRefused) as error:
            return AddressAnswer(address, None, str(error), isinstance(error, PeerRefused))

    return await asyncio.gather(*map(ask, addresses))


class Joining:
    """Brings a host into a cluster, and says meanwhile what it waits for."""

    def __init__(self, context: HostContext, replicas: Replicas) -> None:
        self.obstacle = "it waits to be added to a cluster"
        """Why this host does not vote in a cluster yet; means nothing once it does."""
        self._context = context
        self._replicas = replicas
        self._claims: dict[str, MembershipClaim] = {}
        """By the address of the host that says so."""
        self._joining: asyncio.Task[None] | None = None
        self._complaint: asyncio.TimerHandle | None = None
        self._reminders = Reminders()

    def start(self, bootstrap: bool) -> None:
        """Find a cluster where there are addresses to ask; otherwise form one, if told to."""
        context = self._context
        if context.identity is not None and context.identity.is_removed:
            return
        begin = self._look_for_other_clusters
        if context.config.join:
            begin = self._join
        elif not context.cluster_id and context.config.is_reader:
            self.obstacle = "it only reads, and waits to be added to a cluster"
        elif not context.cluster_id and (bootstrap or context.store.seed() is not None):
            self.obstacle = "it forms a cluster, unless members of another one count on it"
            begin = self._form_alone
        elif not context.cluster_id:
            self._tell(
                "it waits to be added to a cluster, as it was told neither whom to join nor to form one"
            )
        self._joining = asyncio.create_task(self._supervise(begin), name="joining a cluster")

    async def stop(self) -> None:
        """Neither form nor join any more."""
        if self._complaint is not None:
            self._complaint.cancel()
        if self._joining is not None:
            self._joining.cancel()
            await asyncio.wait([self._joining])

    def claimed(self, claim: MembershipClaim) -> None:
        """A member of another cluster takes this host, by its name, for a member of that cluster.

        If this host is alone in a cluster of its own, it ends: it has lost what it held in the other one.
        Where its cluster has other members, they know better. What a cluster says whose state this one
        began with is of no account.
        """
        context = self._context
        if claim.cluster_id in self._former_cluster_ids():
            return
        if len(self._claims) < _CLAIMS_MAX:
            self._claims[claim.address] = claim
        if not context.cluster_id:
            if self._complaint is None and not context.config.join:
                loop = asyncio.get_running_loop()
                self._complaint = loop.call_later(_INVITED_WITHIN_S, self._complain, claim)
            return
        status = context.status()
        if status is not None and {member.id for member in status.membership.members} == {status.node}:
            then = "move its directories away before it is started and added again"
            context.fail(WrongCluster(self._problem(claim, then)))

    def _former_cluster_ids(self) -> tuple[str, ...]:
        if (identity := self._context.identity) is not None:
            return identity.former_cluster_ids
        seed = self._context.store.seed()
        return () if seed is None else seed.former_cluster_ids

    def _complain(self, claim: MembershipClaim) -> None:
        if not self._context.cluster_id:
            self.obstacle = self._problem(claim, "add it again")
            log.error("name_claimed", name=self._context.config.name, problem=self.obstacle)

    def _problem(self, claim: MembershipClaim, then: str) -> str:
        name = self._context.config.name
        return (
            f"{name} is a member of cluster {claim.cluster_id}, says {claim.name} at {claim.address}, and "
            f"has nothing of what it held there: remove {name} from that cluster, and {then}"
        )

    async def _supervise(self, join: Callable[[], Awaitable[None]]) -> None:
        try:
            await join()
        except Exception as error:
            self._context.fail(error)

    async def _form_alone(self) -> None:
        await asyncio.sleep(self._context.config.formation_wait_s)
        if not self._claims:
            await self._replicas.form()
        await self._look_for_other_clusters()

    async def _join(self) -> None:
        """Until this host votes, or need not: who was removed does not come again by itself."""
        context, has_listened = self._context, False
        context.is_joining = True
        while not self._has_joined():
            pause_s = _ASK_AGAIN_S
            # Hosts that take this one for a member know of a cluster, too.
            places = dict.fromkeys((*context.config.join, *self._claims))
            answers = await ask_who_is_there(context.transport, places)
            if has_namesake(context.hello(), answers):
                context.namesake_met_at = now()
            match next_step(context.hello(), answers):
                case Form() if has_listened:
                    await self._replicas.form()
                case Form():
                    has_listened, pause_s = True, context.config.formation_wait_s
                case Ask(leaders):
                    has_listened = False
                    reason = await self._request(leaders)
                    if not self._has_joined():
                        self._tell(reason)
                case Wait(reason):
                    has_listened = False
                    self._tell(reason)
                case step:
                    assert_never(step)
            await asyncio.sleep(pause_s)
        context.is_joining = False
        await self._look_for_other_clusters()

    async def _look_for_other_clusters(self) -> None:
        """A list leads to one cluster, and so do the members: no host leads a life of its own beside it."""
        context, listed = self._context, self._context.config.join
        started: HostInfo | None = context.hello()
        while True:
            status = context.status()
            members = () if status is None else status.membership.members
            at = {member.address: member.id for member in members}
            places = dict.fromkeys((*listed, *at))
            places.pop(context.config.address, None)
            is_member = context.identity is not None and not context.identity.is_removed
            answers = await ask_who_is_there(context.transport, places if is_member else ())
            hosts = [answer.host for answer in answers if answer.host is not None]
            if started is not None and (problem := superseded(started, hosts, at)):
                context.fail(WrongCluster(problem))
                return
            started = None
            for answer in answers:
                own, other, is_listed = context.hello(), answer.host, answer.address in listed
                if other is None:
                    continue
                problem = duplicated(own, other) if at.get(answer.address) == own.replica else ""
                if problem := problem or conflict(own, other, is_listed=is_listed):
                    context.fail(WrongCluster(problem))
                    return
            await asyncio.sleep(_POLL_S)

    def _has_joined(self) -> bool:
        status = self._context.status()
        if status is None or not status.membership.members:
            return False
        config, policy = self._context.config, self._context.policy
        return config.is_reader or policy.has_enough_voters() or status.node not in status.membership.learners

    async def _request(self, leaders: Sequence[str]) -> str:
        """Ask to be let in; returns what is waited for now."""
        context, status = self._context, self._context.status()
        node = NO_NODE if status is None else status.node
        config = context.config
        secret = config.secrets()[0]
        request = JoinRequest(config.name, config.address, context.process, node, "").signed(secret)
        problems = []
        for leader in leaders:
            try:
                await context.transport.ask_to_join(leader, request, _REQUEST_TIMEOUT_S)
                return f"the leader at {leader} lets it in, and it copies the state"
            except (Unreachable, PeerRefused) as error:
                problems.append(str(error))
        return "; ".join(problems)

    def _tell(self, reason: str) -> None:
        """Say what is waited for."""
        self.obstacle = reason
        if self._reminders.is_due(reason):
            log.info("cluster_awaited", name=self._context.config.name, reason=reason)
