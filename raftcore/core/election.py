"""Elections, from both sides: asking for votes and giving them. Thesis §3.4, §9.6.

- A pre-vote changes nothing at the voter, and nothing but the role at the candidate.
- Who has heard a leader within the least election timeout ignores elections, unless that leader asks for one.
- A pre-vote grant echoes the asked term: a voter whose term is behind is still of use. A refusal carries the
  voter's own term, so that a candidate whose term is behind catches up (etcd #8501).
- Every replica votes when asked, member or not; only a voter campaigns (thesis §4.2.2).
- A replica whose log is being repaired neither votes nor campaigns. Its vote would vouch for a log that lacks
  entries it has acknowledged (Alagappan et al., FAST 2018).
"""

from __future__ import annotations

from raftcore.core.membership import VoteResult, everybody, is_voter, vote_result
from raftcore.core.messages import (
    Message,
    NotMember,
    PreVote,
    PreVoteReply,
    ReadRequest,
    Vote,
    VoteReply,
)
from raftcore.core.state import RaftState
from raftcore.core.types import NO_NODE, Instant, NodeId, Role, Term


class Candidate:
    """Asks whether it could win an election (PRE_CANDIDATE); then, in a new term, for votes (CANDIDATE)."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._votes: dict[NodeId, bool] = {}

    def ask_for_pre_votes(self) -> Role | None:
        """Thesis §9.6."""
        raft = self._raft
        self._votes[raft.node] = True
        for voter in self._others():
            raft.out.messages.append(
                PreVote(raft.shard, raft.node, voter, Term(raft.term + 1), raft.log.last, raft.log.last_term)
            )
        return self._count_votes()

    def ask_for_votes(self, *, transfer: bool) -> None:
        """The requests, and the own vote, wait until the new term is durable. Thesis §3.4, §3.8."""
        raft = self._raft
        for voter in self._others():
            raft.out.messages_after_persist.append(
                Vote(*raft.route_to(voter), raft.log.last, raft.log.last_term, transfer)
            )

    def persisted(self) -> Role | None:
        """The own vote counts as everybody else's does: once it cannot be forgotten. Thesis §3.8."""
        raft = self._raft
        if raft.role is not Role.CANDIDATE or raft.writes.durable_vote != (raft.term, raft.node):
            return None
        self._votes[raft.node] = True
        return self._count_votes()

    def step(self, message: Message) -> Role | None:
        """The first answer of each voter counts. Thesis §3.4."""
        raft = self._raft
        match message:
            case VoteReply() if raft.role is Role.CANDIDATE:
                self._votes.setdefault(message.src, message.granted)
                return self._count_votes()
            case PreVoteReply() if raft.role is Role.PRE_CANDIDATE:
                # A grant counts for the term that was asked for. Thesis §9.6.
                if message.granted and message.term != raft.term + 1:
                    return None
                self._votes.setdefault(message.src, message.granted)
                return self._count_votes()
            case ReadRequest():
                raft.refuse_read(message)
                return None
            case _:
                return step_in_any_role(raft, message)

    def deadline(self) -> Instant:
        return self._raft.election_deadline

    def expire(self) -> Role | None:
        return on_election_timeout(self._raft)

    def finish_turn(self) -> Role | None:
        return None

    def _count_votes(self) -> Role | None:
        """What the votes so far make of it. Thesis §3.4, §4.3."""
        raft = self._raft
        match vote_result(raft.membership, self._votes):
            case VoteResult.WON:
                return Role.CANDIDATE if raft.role is Role.PRE_CANDIDATE else Role.LEADER
            case VoteResult.LOST:
                return Role.FOLLOWER
            case _:
                return None

    def _others(self) -> list[NodeId]:
        """Everybody else whose vote counts; in order, so that a run can be repeated exactly. Thesis §4.3."""
        membership = self._raft.membership
        return sorted((membership.voters | membership.outgoing) - {self._raft.node})


def on_election_timeout(raft: RaftState) -> Role | None:
    """What a replica becomes that has heard no leader for its election timeout. Thesis §3.4."""
    if raft.now < raft.election_deadline:
        return None
    return Role.PRE_CANDIDATE if may_campaign(raft) else Role.FOLLOWER


def may_campaign(raft: RaftState) -> bool:
    """Whether this replica votes, or did before a change that is not yet known to be committed.

    The latter keeps two removals from leaving nobody who can finish the first. Thesis §4.2.2, figure 4.6.
    """
    if raft.is_removed or raft.is_repairing:
        return False
    if is_voter(raft.membership, raft.node):
        return True
    return raft.configs.index > raft.commit and is_voter(raft.configs.at(raft.commit), raft.node)


def step_in_any_role(raft: RaftState, message: Message) -> Role | None:
    """What every replica does in an election, whatever its role; other messages mean nothing to it."""
    match message:
        case PreVote():
            _answer_pre_vote(raft, message)
        case Vote():
            _answer_vote(raft, message)
        case NotMember() if message.config_index > raft.configs.index:
            # A membership that this log does not have was committed without this replica. Ids never come
            # again. Thesis §4.2.3.
            raft.is_removed = True
            return Role.FOLLOWER if raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE) else None
        case _:
            pass
    return None


def may_raise_term(raft: RaftState, message: Vote) -> bool:
    """Whether the term of a vote request counts: an election that is ignored must not raise it.

    Thesis §4.2.3.
    """
    return not _is_stranger(raft, message) and (message.transfer or not _hears_leader(raft, message))


def _answer_pre_vote(raft: RaftState, message: PreVote) -> None:
    """Grant what would be granted, and change nothing. Thesis §9.6."""
    if _is_stranger(raft, message):
        raft.reply(NotMember(*raft.route_to(message.src), raft.configs.index))
    elif not _hears_leader(raft, message):
        granted = message.term > raft.term and _may_endorse(raft, message)
        term = message.term if granted else raft.term
        raft.reply(PreVoteReply(raft.shard, raft.node, message.src, term, granted))


def _answer_vote(raft: RaftState, message: Vote) -> None:
    """One vote a term, for a log that has everything that may be committed. Thesis §3.4, §3.6.1."""
    if _is_stranger(raft, message):
        raft.reply(NotMember(*raft.route_to(message.src), raft.configs.index))
        return
    if message.term > raft.term:
        return  # It was not heeded.
    can_vote = raft.vote == message.src or (raft.vote == NO_NODE and raft.leader == NO_NODE)
    granted = message.term == raft.term and can_vote and _may_endorse(raft, message)
    reply = VoteReply(*raft.route_to(message.src), granted)
    if granted:
        raft.vote = message.src
        raft.restart_election_timer()
        raft.out.messages_after_persist.append(reply)
    else:
        raft.reply(reply)


def _may_endorse(raft: RaftState, message: PreVote | Vote) -> bool:
    """Return True if the candidate's log is known to have every entry acknowledged here. Thesis §3.6.1."""
    return not raft.is_repairing and raft.log.is_up_to_date(message.last_index, message.last_term)


def _hears_leader(raft: RaftState, message: PreVote | Vote) -> bool:
    """Whether an election is out of place: a leader was heard within the least election timeout.

    Thesis §4.2.3. The leader itself may ask (hashicorp/raft #606: it restarted, and nobody else can win).
    """
    if raft.role is Role.LEADER:
        return True
    return (
        raft.leader not in (NO_NODE, message.src)
        and raft.now - raft.leader_contact < raft.config.election_timeout_us
    )


def _is_stranger(raft: RaftState, message: PreVote | Vote) -> bool:
    """Whether the sender was removed and cannot know it.

    A candidate whose log reaches our committed membership knows better: it may have been added since.
    Thesis §4.2.3.
    """
    return (
        message.src not in everybody(raft.membership)
        and raft.configs.index <= raft.commit
        and message.last_index < raft.configs.index
    )
