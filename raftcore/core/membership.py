"""Raft membership: quorum calculations, membership changes, the membership history and its encoding.

The commit index, election results, read confirmations and quorum contact all reduce to finding the value that
a majority has reached. A joint configuration requires both majorities. Thesis §4.3.
"""

import struct
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import assert_never

from raftcore.core.errors import BadFrame, ChangePending, UnknownMember, WouldRemoveLastVoter, require
from raftcore.core.types import (
    AddLearner,
    ConfigChange,
    Demote,
    Index,
    Member,
    Membership,
    NodeId,
    Promote,
    Relocate,
    Remove,
)

EMPTY_MEMBERSHIP = Membership(voters=frozenset())
"""The empty membership, used by a replica that has not yet received one."""

UNBOUNDED = sys.maxsize
"""The result of a quorum calculation over an empty set of voters.

It is the largest integer, so in a joint configuration only the other set of voters determines the result.
"""

_VERSION = 1
_HEAD = struct.Struct("<BHHHHH")
_MEMBER = struct.Struct("<QHH")


def all_members(membership: Membership) -> frozenset[NodeId]:
    """Return the ids of all members, both voters and learners."""
    return membership.voters | membership.outgoing | membership.learners | membership.learners_next


def is_voter(membership: Membership, node: NodeId) -> bool:
    """Return True if ``node`` is a voter, including an outgoing voter of a joint configuration."""
    return node in membership.voters or node in membership.outgoing


class VoteResult(IntEnum):
    """The state of an election, given the votes received so far."""

    PENDING = 0
    LOST = 1
    WON = 2


def majority_reached(voters: frozenset[NodeId], reached: Mapping[NodeId, int]) -> int:
    """Return the largest value that a majority of ``voters`` has reached or exceeded.

    A voter that is missing from ``reached`` counts as 0. Thesis §3.6.2.
    """
    if not voters:
        return UNBOUNDED

    # A majority has reached the median, or the lower of the two middle values if their number is even.
    ordered = sorted([reached.get(voter, 0) for voter in voters])
    return ordered[(len(ordered) - 1) // 2]


def committed_index(membership: Membership, match: Mapping[NodeId, int]) -> int:
    """Return the largest index that a quorum has reached, given each replica's index in ``match``.

    Learners and non-members are ignored. Thesis §3.6.2, §4.3.
    """
    reached = majority_reached(membership.voters, match)
    if membership.outgoing:
        return min(reached, majority_reached(membership.outgoing, match))
    return reached


def majority_voted(voters: frozenset[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether an election is won, lost or still pending among ``voters``.

    A voter that is missing from ``votes`` has not voted yet. Thesis §3.4.
    """
    granted = sum(votes.get(voter, False) for voter in voters)
    responded = sum(voter in votes for voter in voters)
    rejected = responded - granted
    quorum = len(voters) // 2 + 1

    # An empty set agrees, so that `outgoing` has no effect outside of a joint configuration.
    if granted >= quorum or not voters:
        return VoteResult.WON
    if rejected > len(voters) - quorum:
        # Too few voters remain to form a quorum.
        return VoteResult.LOST
    return VoteResult.PENDING


def vote_result(membership: Membership, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether an election is won, lost or still pending in ``membership``.

    In a joint configuration, winning requires both majorities, and losing either one loses. Thesis §4.3.
    """
    incoming = majority_voted(membership.voters, votes)
    outgoing = majority_voted(membership.outgoing, votes)
    if VoteResult.LOST in (incoming, outgoing):
        return VoteResult.LOST
    if VoteResult.PENDING in (incoming, outgoing):
        return VoteResult.PENDING
    return VoteResult.WON


def check_membership(membership: Membership) -> None:
    """Check the invariants that every membership in a log must satisfy.

    Raises:
        InvariantViolation: If there is no voter, the voter and learner sets are inconsistent, or ``members``
            does not list exactly the ids in these sets, in order.
    """
    voters, outgoing = membership.voters, membership.outgoing
    require(voters, "a membership must have a voter", membership=membership)
    require(
        not membership.learners & (voters | outgoing),
        "a replica cannot be both a voter and a learner",
        membership=membership,
    )
    require(
        membership.learners_next <= outgoing - voters,
        "learners_next must contain only outgoing voters",
        membership=membership,
    )

    listed_ids = [member.id for member in membership.members]
    require(
        listed_ids == sorted(all_members(membership)),
        "members must list each replica once, sorted by ID",
        membership=membership,
    )


class Changer:
    """A side-effect-free helper that validates a membership change and computes the new membership.

    Args:
        current: The membership before the change.
        index: The log index that the new membership will have. It becomes the id of an added learner, so it
            must be greater than every id in use.
    """

    def __init__(self, current: Membership, index: Index) -> None:
        self._current = current
        self._index = index

    def simple(self, change: ConfigChange) -> Membership:
        """Return the membership that results from a single-server change.

        No joint configuration is needed, because the old and new majorities overlap. Thesis §4.1.

        Raises:
            ChangePending: If the current membership is a joint configuration.
            UnknownMember: If the change does not name a replica that it can apply to.
            WouldRemoveLastVoter: If no voter would remain.
        """
        self._require_not_joint()
        applied = self._apply(self._current, change)
        changed = self._with_current_members(applied)

        require(
            len(changed.voters ^ self._current.voters) <= 1,
            "a simple change must add or remove at most one voter",
            change=change,
        )
        check_membership(changed)
        return changed

    def leave_joint(self) -> Membership:
        """Return the membership that ends the current joint configuration.

        The outgoing voters are dropped, and those in ``learners_next`` become learners. Thesis §4.3.
        """
        current = self._current
        require(current.outgoing, "leave_joint requires a joint configuration", membership=current)

        incoming = Membership(
            voters=current.voters,
            learners=current.learners | current.learners_next,
            members=current.members,
        )
        changed = self._with_current_members(incoming)
        check_membership(changed)
        return changed

    def _require_not_joint(self) -> None:
        """Raise `ChangePending` if the current membership is a joint configuration. Thesis §4.3."""
        if self._current.outgoing:
            raise ChangePending("cannot change the membership while a joint configuration is in effect")

    def _apply(self, base: Membership, change: ConfigChange) -> Membership:
        """Return ``base`` with ``change`` applied. A removed replica is still listed in ``members``."""
        voters = base.voters
        learners = base.learners
        members = base.members

        match change:
            case AddLearner(name=name, address=address):
                id = NodeId(self._index)
                require(
                    all(member.id < id for member in members),
                    "replica IDs must not be reused",
                    id=id,
                    members=members,
                )
                learners |= {id}
                members = (*members, Member(id, name, address))
            case Promote(id=id):
                if id not in learners:
                    raise UnknownMember(f"replica {id} is not a learner")
                voters |= {id}
                learners -= {id}
            case Demote(id=id):
                if id not in voters:
                    raise UnknownMember(f"replica {id} is not a voter")
                _require_others(voters, id)
                voters -= {id}
                learners |= {id}
            case Remove(id=id):
                if id not in voters and id not in learners:
                    raise UnknownMember(f"unknown replica {id}")
                _require_others(voters, id)
                voters -= {id}
                learners -= {id}
            case Relocate(id=id, address=address):
                if all(member.id != id for member in members):
                    raise UnknownMember(f"unknown replica {id}")
                members = tuple(
                    replace(member, address=address) if member.id == id else member for member in members
                )
            case _:
                assert_never(change)

        return Membership(voters=voters, learners=learners, members=members)

    def _with_current_members(self, changed: Membership) -> Membership:
        """Return a copy of ``changed`` whose ``members`` lists exactly its voters and learners."""
        ids = all_members(changed)
        known = {member.id: member for member in (*self._current.members, *changed.members)}
        return Membership(
            voters=changed.voters,
            outgoing=changed.outgoing,
            learners=changed.learners,
            learners_next=changed.learners_next,
            members=tuple(known[id] for id in sorted(ids)),
        )


def _require_others(voters: frozenset[NodeId], leaving: NodeId) -> None:
    """Raise `WouldRemoveLastVoter` if ``leaving`` is the only voter."""
    if voters == {leaving}:
        raise WouldRemoveLastVoter(f"cannot remove or demote replica {leaving}: it is the last voter")


class ConfigHistory:
    """The memberships in a replica's log with their indexes, oldest first.

    A membership takes effect as soon as its entry is appended, and is rolled back if that entry is truncated.
    The safety proof in thesis §4.1 is based on the log, not on the applied state (etcd #7625).
    """

    def __init__(self, configs: Sequence[tuple[Index, Membership]]) -> None:
        self._configs = list(configs)
        indexes = [index for index, _ in configs]
        require(indexes == sorted(set(indexes)), "memberships must be in log order", indexes=indexes)
        self._update_current()

    def _update_current(self) -> None:
        if self._configs:
            self.index, self.current = self._configs[-1]
        else:
            self.index = Index(0)
            self.current = EMPTY_MEMBERSHIP

    def append(self, index: Index, membership: Membership) -> None:
        """Record the membership at log index ``index``, which must follow all recorded ones."""
        require(index > self.index, "memberships must be in log order", index=index, newest=self.index)
        self._configs.append((index, membership))
        self._update_current()

    def truncate(self, truncate_from: Index) -> bool:
        """Delete the memberships at or above ``truncate_from``, and return True if any existed.

        Thesis §4.1.

        Returns:
            True if the effective membership was rolled back.
        """
        count = len(self._configs)
        while self._configs:
            newest_index, _ = self._configs[-1]
            if newest_index < truncate_from:
                break
            self._configs.pop()

        self._update_current()
        return len(self._configs) < count

    def compact(self, first_index: Index) -> None:
        """Discard the memberships before ``first_index``, except the one in effect at that index."""
        while len(self._configs) > 1:
            # The oldest membership is in effect until the index of its successor.
            successor_index, _ = self._configs[1]
            if successor_index >= first_index:
                break
            del self._configs[0]

    def reset(self, index: Index, membership: Membership) -> None:
        """Replace the history with the membership of a snapshot, introduced at log index ``index``."""
        self._configs = [(index, membership)] if index else []
        self._update_current()

    def at(self, index: Index) -> Membership:
        """Return the membership in effect at ``index``, or `EMPTY_MEMBERSHIP` if unknown. Thesis §4.2.2."""
        for config_index, membership in reversed(self._configs):
            if config_index <= index:
                return membership
        return EMPTY_MEMBERSHIP

    def since(self, index: Index) -> list[tuple[Index, Membership]]:
        """Return the (index, membership) pairs at or above log index ``index``, oldest first."""
        if self.index < index:
            return []
        return [
            (config_index, membership) for config_index, membership in self._configs if config_index >= index
        ]


def encode_membership(membership: Membership) -> bytes:
    """Return the binary encoding of a membership, which is the data of a `CONFIG` log entry.

    Integers are little-endian. The fields, with their sizes in bytes, are the format version (1), the sizes
    of the four id sets and of ``members`` (2 each), and the ids in the four sets (8 each). Each member
    follows with its id (8), the lengths of its name and address (2 each), the name and the address.

    Args:
        membership: The membership to encode.

    Returns:
        Bytes that `decode_membership` can decode.
    """
    sets = (membership.voters, membership.outgoing, membership.learners, membership.learners_next)
    ids: list[NodeId] = []
    for id_set in sets:
        ids += sorted(id_set)

    parts = [
        _HEAD.pack(_VERSION, *map(len, sets), len(membership.members)),
        struct.pack(f"<{len(ids)}Q", *ids),
    ]
    for member in membership.members:
        name = member.name.encode()
        address = member.address.encode()
        parts += [_MEMBER.pack(member.id, len(name), len(address)), name, address]
    return b"".join(parts)


def decode_membership(data: bytes) -> Membership:
    """Decode a membership.

    Args:
        data: The result of `encode_membership`, such as the data of a `CONFIG` log entry.

    Returns:
        The decoded membership.

    Raises:
        BadFrame: If ``data`` is malformed or has an unknown format version.
    """
    try:
        version, *counts, members_count = _HEAD.unpack_from(data)
        if version != _VERSION:
            raise BadFrame(f"unknown membership format version {version}")
        at = _HEAD.size

        sets = []
        for count in counts:
            ids = struct.unpack_from(f"<{count}Q", data, at)
            sets.append(frozenset(NodeId(id) for id in ids))
            at += 8 * count

        members = []
        for _ in range(members_count):
            id, name_length, address_length = _MEMBER.unpack_from(data, at)
            at += _MEMBER.size
            name = data[at : at + name_length].decode()
            at += name_length
            address = data[at : at + address_length].decode()
            at += address_length
            members.append(Member(NodeId(id), name, address))
    except (struct.error, UnicodeDecodeError) as error:
        raise BadFrame(f"invalid membership: {error}") from error

    # A slice past the end of the data raises no error, so a truncated address is only detected here.
    if at != len(data):
        raise BadFrame(f"invalid membership: expected {at} bytes, got {len(data)}")
    voters, outgoing, learners, learners_next = sets
    return Membership(voters, outgoing, learners, learners_next, tuple(members))
