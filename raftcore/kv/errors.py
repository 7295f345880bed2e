"""Defines the errors of the key-value service.

The tree shows the class hierarchy. For each error, it states the effect of the request and how to proceed.

::

    RaftError
    ├── KvError
    │   ├── BadRequest          a field of the request is invalid; a retry cannot succeed
    │   ├── NotTheLeader        nothing was changed; retry at `address` (empty if no leader is known)
    │   ├── Unavailable         nothing was changed; it is safe to retry
    │   ├── Full                nothing was changed; the write would enlarge a store that is full
    │   │   └── OverQuota       nothing was changed; the write would exceed the quota of a prefix
    │   └── MembershipRejected  the membership was not changed; the message gives the reason
    └── OutcomeUnknown          the request may have been applied; retry with the same request ID
"""

from raftcore import OutcomeUnknown, RaftError
from raftcore.kv._pb import kv_pb2 as pb


class KvError(RaftError):
    """The base class of this service's errors, other than `OutcomeUnknown`. It takes one string argument."""


class BadRequest(KvError):
    pass


class NotTheLeader(KvError):
    @property
    def address(self) -> str:
        """The leader's address, or an empty string if no leader is known."""
        return str(self.args[0])

    def __str__(self) -> str:
        return f"not the leader (leader address: {self.address or 'unknown'})"


class Unavailable(KvError):
    pass


class Full(KvError):
    pass


class OverQuota(Full):
    field = ""
    """The name of the exceeded limit, if it is known."""


class MembershipRejected(KvError):
    pass


_SENT: dict[str, type[RaftError]] = {
    "BadRequest": BadRequest,
    "NotTheLeader": NotTheLeader,
    "Unavailable": Unavailable,
    "Full": Full,
    "OverQuota": OverQuota,
    "Refused": MembershipRejected,
    "OutcomeUnknown": OutcomeUnknown,
}
"""The error types by `Failure.kind`. The keys are part of the wire protocol and must not change."""
_KINDS = {error_type: kind for kind, error_type in _SENT.items()}


def failure(error: RaftError) -> pb.Failure:
    """Convert an exception to a `Failure` message. Unrecognized types are sent as `OutcomeUnknown`."""
    kind = _KINDS.get(type(error))
    if kind is None:
        return pb.Failure(kind=_KINDS[OutcomeUnknown], detail=str(error))
    return pb.Failure(kind=kind, detail=str(error.args[0]))


def decode_failure(sent: pb.Failure) -> RaftError:
    """Convert a received `Failure` message back to an exception."""
    return _SENT.get(sent.kind, KvError)(sent.detail)
