"""What can go wrong, and what the caller may assume then.

::

    RaftError
    ├── NotAccepted            the command is in no log and never will be: safe to retry anywhere
    │   ├── NotLeader          ask `leader` (0 when nobody is known)
    │   ├── Busy               a bound is full: retry after a pause
    │   ├── TransferInProgress leadership is moving: retry at the new leader
    │   └── PayloadTooLarge    the command exceeds the limit: retrying cannot help
    ├── OutcomeUnknown         it may or may not be applied: retry only with an idempotency key
    ├── ReadFailed             nothing was read
    ├── MembershipError        the membership is as it was
    │   ├── ChangePending      another change is not yet committed
    │   ├── ConfigMoved        the membership is not the one this change was based on
    │   ├── NotCaughtUp        the learner is too far behind to vote
    │   ├── UnknownMember      no such replica
    │   └── WouldRemoveLastVoter
    ├── StorageError           the log is not to be trusted further: the process must stop
    │   ├── Stalled            nothing was written: retry later
    │   │   ├── DiskFull       ...once there is room
    │   │   └── StateDamaged   ...once the state is restored from another replica
    │   ├── StoreClosed        it was closed, or replaced: read anew
    │   ├── StoreInUse         another process has it open
    │   ├── OtherFormat        another version wrote it: it is whole, and that version reads it
    │   ├── Corrupt            a checksum failed
    │   └── DataLost           entries or a state that were stored are gone
    │       ├── OnlyCopyDamaged  ...and no other voter can repair them
    │       └── Diverged         committed entries conflict with the leader's
    └── RemoteError            a peer spoke wrongly; its message was dropped
        ├── WrongCluster
        ├── WrongReplica
        └── BadFrame

`InvariantViolation` is no RaftError: it is a bug, and halts the shard that found it.
"""

from __future__ import annotations

from raftcore.core.types import NO_NODE, NodeId


class InvariantViolation(AssertionError):
    """A rule that can never be broken was broken; the shard must halt with its state kept."""


def require(condition: object, what: str, **facts: object) -> None:
    """Check an invariant in production, also under ``python -O``.

    :raises InvariantViolation: when ``condition`` is false; the message names ``what`` and the facts.
    """
    if not condition:
        raise InvariantViolation(what + "".join(f" {name}={value!r}" for name, value in facts.items()))


class RaftError(Exception):
    """Anything that this library reports to its caller."""


class NotAccepted(RaftError):
    """The command is in no log and never will be."""


class NotLeader(NotAccepted):
    def __init__(self, leader: NodeId = NO_NODE) -> None:
        super().__init__(f"not the leader; known leader: {leader or 'none'}")
        self.leader = leader


class Busy(NotAccepted):
    """A bounded queue is full."""


class TransferInProgress(NotAccepted):
    pass


class PayloadTooLarge(NotAccepted):
    pass


class OutcomeUnknown(RaftError):
    """The command may or may not have been applied."""


class ReadFailed(RaftError):
    pass


class MembershipError(RaftError):
    """The membership is as it was before the call."""


class ChangePending(MembershipError):
    pass


class ConfigMoved(MembershipError):
    pass


class NotCaughtUp(MembershipError):
    pass


class UnknownMember(MembershipError):
    pass


class WouldRemoveLastVoter(MembershipError):
    pass


class StorageError(RaftError):
    """The store failed. Unless the class says otherwise, stop: never retry an fsync."""


class Stalled(StorageError):
    """The store refused a write to protect itself; nothing was written."""


class DiskFull(Stalled):
    """There is no room for a write, or was none for one before it."""


class StateDamaged(Stalled):
    """The state of a replica is damaged, and cannot be used until it is restored from another replica."""


class StoreClosed(StorageError):
    """The store was closed while somebody still had it: there may be another one in its place."""


class StoreInUse(StorageError):
    """Another process has the store open."""


class OtherFormat(StorageError):
    """Another version of this program wrote what is stored. It is whole, and that version reads it."""


class Corrupt(StorageError):
    """What is stored is not what was written: a checksum failed."""


class DataLost(StorageError):
    """What was stored is not there any more: part of a log, or a state that fits it."""


class OnlyCopyDamaged(DataLost):
    """The only voter of a shard has lost synced entries, so no leader can repair its log."""


class Diverged(DataLost):
    """This replica's committed entries conflict with the leader's log. The replica must stop."""


class RemoteError(RaftError):
    pass


class WrongCluster(RemoteError):
    pass


class WrongReplica(RemoteError):
    pass


class BadFrame(RemoteError):
    pass
