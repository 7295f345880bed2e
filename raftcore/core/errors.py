"""The exceptions of raftcore, and the guarantees that each one gives the caller.

::

    RaftError
    ├── NotAccepted            the command will never be applied; safe to retry on any replica
    │   ├── NotLeader          retry on `leader` (0 if the leader is unknown)
    │   ├── Busy               a queue is full; retry after a delay
    │   ├── TransferInProgress leadership is being transferred; retry on the new leader
    │   └── PayloadTooLarge    the command exceeds the size limit; do not retry
    ├── OutcomeUnknown         the command may have been applied; retry only with an idempotency key
    ├── ReadFailed             nothing was read
    ├── MembershipError        the membership is unchanged
    │   ├── ChangePending      another change is not yet committed
    │   ├── StaleMembership        the change was based on an outdated membership
    │   ├── NotCaughtUp        the learner lags too far to become a voter
    │   ├── UnknownMember      there is no such replica
    │   └── WouldRemoveLastVoter
    ├── StorageError           the log can no longer be trusted; the process must stop
    │   ├── Stalled            nothing was written; retry later
    │   │   ├── DiskFull       retry when there is free space
    │   │   └── StateDamaged   retry when the state has been restored from another replica
    │   ├── StoreClosed        the store was closed or replaced; restart the read
    │   ├── StoreInUse         another process has the store open
    │   ├── UnsupportedFormat        the data is intact, but requires the version that wrote it
    │   ├── Corrupt            a checksum does not match
    │   └── DataLost           stored entries or state are missing
    │       ├── OnlyReplicaDamaged  no other voter can repair the loss
    │       └── Diverged         committed entries conflict with the leader's
    └── RemoteError            a peer sent an invalid message, which was dropped
        ├── WrongCluster
        ├── WrongReplica
        └── BadFrame

`InvariantViolation` is not a `RaftError`. It indicates a bug, and halts the shard that detected it.
"""

from raftcore.core.types import NO_NODE, NodeId


class InvariantViolation(AssertionError):
    """An internal invariant was violated, which indicates a bug.

    The shard must halt and preserve its state.
    """


def require(condition: object, description: str, **facts: object) -> None:
    """Check an invariant. Unlike ``assert``, the check also runs under ``python -O``.

    Args:
        condition: The value that must be true.
        description: A description of the invariant, for the error message.
        **facts: Values to append to the error message as ``name=value``.

    Raises:
        InvariantViolation: If ``condition`` is false.
    """
    if not condition:
        raise InvariantViolation(description + "".join(f" {name}={value!r}" for name, value in facts.items()))


class RaftError(Exception):
    """The base class of the errors that raftcore reports to its callers."""


class NotAccepted(RaftError):
    """The command was rejected and will never be applied, so it is safe to retry on any replica."""


class NotLeader(NotAccepted):
    """The request was rejected because this replica is not the leader. Retry it on the leader.

    Args:
        leader: The id of the current leader, or 0 if it is unknown. Also available as an attribute.
    """

    def __init__(self, leader: NodeId = NO_NODE) -> None:
        super().__init__(f"not the leader; known leader: {leader or 'none'}")
        self.leader = leader


class Busy(NotAccepted):
    """The request was rejected because a bounded queue is full. Retry it after a delay."""


class TransferInProgress(NotAccepted):
    """The request was rejected because leadership is being transferred. Retry it on the new leader."""


class PayloadTooLarge(NotAccepted):
    """The command was rejected because it exceeds the size limit. A retry would fail again."""


class OutcomeUnknown(RaftError):
    """The command may or may not have been applied. Retry it only if it is idempotent."""


class ReadFailed(RaftError):
    """A read could not be served, for example after a leader change or a timeout. It is safe to retry."""


class MembershipError(RaftError):
    """A membership change was rejected, and the membership is unchanged."""


class ChangePending(MembershipError):
    """A membership change was rejected because an earlier entry must be committed first.

    That entry is either the previous membership change or the first entry of the leader's term.
    """


class StaleMembership(MembershipError):
    """The membership change was based on a membership that is no longer current."""


class NotCaughtUp(MembershipError):
    """The learner cannot be promoted because it lags too far behind the leader or is unreachable."""


class UnknownMember(MembershipError):
    """The replica is not a member of the shard, or is not the voter or learner that the request requires."""


class WouldRemoveLastVoter(MembershipError):
    """The membership change would leave the shard without a voter."""


class StorageError(RaftError):
    """A storage operation failed.

    Unless a subclass documents otherwise, the process must stop. A failed fsync must never be retried.
    """


class Stalled(StorageError):
    """The store temporarily rejected a write to protect itself. Nothing was written, so retry later."""


class DiskFull(Stalled):
    """The disk has no space for this write, or had none for an earlier write."""


class StateDamaged(Stalled):
    """A replica's state machine data is damaged, and must be restored from another replica."""


class StoreClosed(StorageError):
    """The store was closed while the caller still used it. Another store may have replaced it."""


class StoreInUse(StorageError):
    """Another process has the store open."""


class UnsupportedFormat(StorageError):
    """The stored data is intact, but has the format of another version. Use that version to read it."""


class Corrupt(StorageError):
    """Stored data is corrupt: it does not match its checksum."""


class DataLost(StorageError):
    """Stored data is missing. Either log entries or the corresponding state machine data have been lost."""


class OnlyReplicaDamaged(DataLost):
    """The only voter of a shard has lost synced log entries, and no other voter can supply them."""


class Diverged(DataLost):
    """This replica's committed entries conflict with the leader's log. The replica must stop."""


class RemoteError(RaftError):
    """A peer sent an invalid message, which was dropped."""


class WrongCluster(RemoteError):
    """This host and a peer disagree about which cluster the host belongs to."""


class WrongReplica(RemoteError):
    """A message was addressed to another replica or shard."""


class BadFrame(RemoteError):
    """Encoded data is truncated, malformed or fails its checksum."""
