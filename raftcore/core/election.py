"""Leader election: requesting votes and granting them. Thesis §3.4, §9.6.

- A pre-vote changes no state on the voter, and only the role on the candidate.
- A replica that had contact with a leader within the minimum election timeout ignores vote requests, unless
  that leader initiated the election.
- A granted pre-vote echoes the requested term, so that it counts even if the voter's term is lower. A
  rejection carries the voter's own term, so that a candidate with a lower term catches up (etcd #8501).
- Every replica responds to vote requests, even if it is not a member. Only voters campaign (thesis §4.2.2).
- A replica whose log is being repaired neither votes nor campaigns. Its vote would be based on a log that
  lacks entries it has acknowledged (Alagappan et al., FAST 2018).
"""

from raftcore.core.membership import VoteResult, all_members, is_voter, vote_result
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

_STALLED_ELECTION_TIMEOUTS = 4
"""The number of election timeouts without a leader after which a stalled replica campaigns."""


class Candidate:
    """The role of a replica that is running an election.

    As PRE_CANDIDATE, the replica checks whether it could win. As CANDIDATE, it requests votes in a new term.
    """

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._votes: dict[NodeId, bool] = {}

    def request_pre_votes(self) -> Role | None:
        """Ask the other voters whether they would vote for this replica. Thesis §9.6.

        Returns:
            The next role if this replica's own vote already decides the result, or None otherwise.
        """
        raft = self._raft
        self._votes[raft.node] = True

        # The request carries the term of the planned election, but this replica's own term is unchanged.
        next_term = Term(raft.term + 1)
        for voter in self._others():
            request = PreVote(raft.shard, raft.node, voter, next_term, raft.log.last, raft.log.last_term)
            raft.out.messages.append(request)

        return self._count_votes()

    def request_votes(self, *, transfer: bool) -> None:
        """Queue vote requests, to be sent once the new term and this replica's own vote are durable.

        ``transfer`` is true if the election is part of a leadership transfer. Thesis §3.4, §3.8.
        """
        raft = self._raft
        for voter in self._others():
            request = Vote(*raft.route_to(voter), raft.log.last, raft.log.last_term, transfer)
            raft.out.messages_after_persist.append(request)

    def persisted(self) -> Role | None:
        """Count the candidate's vote for itself, if that vote has now been written to disk. Thesis §3.8.

        Returns:
            The next role, or None to keep the current one.
        """
        raft = self._raft
        if raft.role is not Role.CANDIDATE or raft.writes.durable_vote != (raft.term, raft.node):
            return None

        self._votes[raft.node] = True
        return self._count_votes()

    def step(self, message: Message) -> Role | None:
        """Handle a message, and return the next role or None to keep the current one.

        Only the first response from each voter is counted. Thesis §3.4.
        """
        raft = self._raft
        match message:
            case VoteReply() if raft.role is Role.CANDIDATE:
                self._votes.setdefault(message.src, message.granted)
                return self._count_votes()
            case PreVoteReply() if raft.role is Role.PRE_CANDIDATE:
                # A granted pre-vote is valid only for the term that was requested. Thesis §9.6.
                if message.granted and message.term != raft.term + 1:
                    return None
                self._votes.setdefault(message.src, message.granted)
                return self._count_votes()
            case ReadRequest():
                # There is no known leader to confirm the read.
                raft.reject_read(message)
                return None
            case _:
                return step_in_any_role(raft, message)

    def deadline(self) -> Instant:
        return self._raft.election_deadline

    def expire(self) -> Role | None:
        return on_election_timeout(self._raft)

    def is_idle(self) -> bool:
        """Return True, because a candidate defers no work to `finish_iteration`."""
        return True

    def finish_iteration(self) -> Role | None:
        return None

    def _count_votes(self) -> Role | None:
        """Return the next role if the votes received so far decide the election, else None.

        Thesis §3.4, §4.3.
        """
        raft = self._raft
        match vote_result(raft.membership, self._votes):
            case VoteResult.WON:
                # Winning the pre-vote only starts the real election.
                return Role.CANDIDATE if raft.role is Role.PRE_CANDIDATE else Role.LEADER
            case VoteResult.LOST:
                return Role.FOLLOWER
            case _:
                return None

    def _others(self) -> list[NodeId]:
        """Return the ids of all other voters, sorted so that runs are reproducible. Thesis §4.3."""
        membership = self._raft.membership
        return sorted((membership.voters | membership.outgoing) - {self._raft.node})


def on_election_timeout(raft: RaftState) -> Role | None:
    """Return the role to take if the election timeout has elapsed, or None if it has not. Thesis §3.4."""
    if raft.now < raft.election_deadline:
        return None
    return Role.PRE_CANDIDATE if can_campaign(raft) else Role.FOLLOWER


def can_campaign(raft: RaftState) -> bool:
    """Return True if this replica may start an election.

    The replica must be a voter, or have been a voter before a membership change that is not yet known to be
    committed. The second case is needed because such a replica may be the only one whose log is up to date
    enough to win. A replica that was removed or is repairing its log never starts an election. Thesis §4.2.2,
    figure 4.6.

    A stalled replica lets the other voters campaign first. It cannot abstain forever, because its log may be
    the only one that can win. See `raftcore.core.stalls`.
    """
    if raft.is_removed or raft.is_repairing:
        return False

    if raft.is_stalled:
        leaderless_us = raft.now - raft.leader_contact
        if leaderless_us < _STALLED_ELECTION_TIMEOUTS * raft.config.election_timeout_us:
            return False

    if is_voter(raft.membership, raft.node):
        return True

    is_change_uncommitted = raft.configs.index > raft.commit
    return is_change_uncommitted and is_voter(raft.configs.at(raft.commit), raft.node)


def step_in_any_role(raft: RaftState, message: Message) -> Role | None:
    """Handle the election messages that are common to all roles, and ignore other messages.

    Returns:
        The next role, or None to keep the current one.
    """
    match message:
        case PreVote():
            _on_pre_vote(raft, message)
        case Vote():
            _on_vote(raft, message)
        case NotMember() if message.config_index > raft.configs.index:
            # A newer membership that excludes this replica was committed. Ids are never reused, so the
            # removal is permanent. Thesis §4.2.3.
            raft.is_removed = True
            if raft.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
                return Role.FOLLOWER
        case _:
            pass
    return None


def can_raise_term(raft: RaftState, message: Vote) -> bool:
    """Return True if a vote request may raise this replica's term.

    A request that the replica ignores must leave the term unchanged. Thesis §4.2.3.
    """
    if _is_removed_sender(raft, message):
        return False

    # In a leadership transfer, the active leader itself has requested the election.
    return message.transfer or not _has_active_leader(raft, message)


def _on_pre_vote(raft: RaftState, message: PreVote) -> None:
    """Respond to a pre-vote request as if it were a real one, but change no state. Thesis §9.6."""
    if _is_removed_sender(raft, message):
        raft.reply(NotMember(*raft.route_to(message.src), raft.configs.index))
        return
    if _has_active_leader(raft, message):
        return

    granted = message.term > raft.term and _can_grant_vote(raft, message)

    # A granted pre-vote echoes the requested term. A rejection lets a candidate with a lower term catch up.
    term = message.term if granted else raft.term
    raft.reply(PreVoteReply(raft.shard, raft.node, message.src, term, granted))


def _on_vote(raft: RaftState, message: Vote) -> None:
    """Respond to a vote request.

    The replica grants at most one vote per term, and only to a candidate whose log has every entry that may
    be committed. Thesis §3.4, §3.6.1.
    """
    if _is_removed_sender(raft, message):
        raft.reply(NotMember(*raft.route_to(message.src), raft.configs.index))
        return
    if message.term > raft.term:
        return  # `can_raise_term` decided to ignore this request.

    # The replica may repeat its vote, or cast a new one if it knows of no leader in this term.
    is_repeated = raft.vote == message.src
    is_undecided = raft.vote == NO_NODE and raft.leader == NO_NODE
    granted = message.term == raft.term and (is_repeated or is_undecided) and _can_grant_vote(raft, message)

    reply = VoteReply(*raft.route_to(message.src), granted)
    if granted:
        # The vote must be durable before it is sent, or a restart could lead to a second vote in this term.
        raft.vote = message.src
        raft.restart_election_timer()
        raft.out.messages_after_persist.append(reply)
    else:
        raft.reply(reply)


def _can_grant_vote(raft: RaftState, message: PreVote | Vote) -> bool:
    """Return True if the candidate's log is at least as up to date as this replica's. Thesis §3.6.1.

    The result is always False while this replica is repairing its log, because it may have lost entries that
    it acknowledged.
    """
    return not raft.is_repairing and raft.log.is_up_to_date(message.last_index, message.last_term)


def _has_active_leader(raft: RaftState, message: PreVote | Vote) -> bool:
    """Return True if this replica is the leader or had contact with one within the minimum election timeout.

    Such a replica ignores vote requests (thesis §4.2.3). A request from the known leader itself is exempt,
    because it may have restarted and be the only replica that can win (hashicorp/raft #606).
    """
    if raft.role is Role.LEADER:
        return True
    if raft.leader in (NO_NODE, message.src):
        return False
    return raft.now - raft.leader_contact < raft.config.election_timeout_us


def _is_removed_sender(raft: RaftState, message: PreVote | Vote) -> bool:
    """Return True if the sender of a vote request has been removed and has not yet learned of it.

    The result is False if the sender's log reaches the index of this replica's committed membership, because
    a later membership change may have added the sender. Thesis §4.2.3.
    """
    return (
        message.src not in all_members(raft.membership)
        and raft.configs.index <= raft.commit
        and message.last_index < raft.configs.index
    )
