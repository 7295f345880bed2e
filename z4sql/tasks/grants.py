"""Stores the leases that are open, so that every leader can find a lease from its token alone.

A *grant* is a set of leases that one command gave to one consumer. Its leases have consecutive tokens and
share their terms: the duration, the attempt timeout and the consumer's session. A grant is written once, and
a bit mask records which of its leases have ended. The number of writes therefore depends on the number of
commands, not on the number of tasks.

A lease is open until it is settled or expires. A revoked lease (`z4sql.tasks.table.RevokedLeases`) is still
open. After its last lease has ended, a grant is retained for as long as a request ID, so that a repeated ack
can be recognized.

Grants are stored since cluster version 5. At version 4, a replica has only the grants that it has applied
since it started, and only in memory.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from raftcore import Batch, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.keys import ENDED_GRANT, GRANT, SEQUENCE_BITS, SUFFIX_BYTES
from z4sql.tasks.requests import RequestTable, decode_result

_MASK: Final = b"m"
"""The suffix that turns the key of a grant into the key of its bit mask."""
_MAX_UNSTORED_ENDS: Final = 50_000
"""The number of ended leases that a replica remembers at cluster version 4, to recognize repeated acks."""


@dataclass(slots=True, eq=False)
class Grant:
    """The leases that one command gave to one consumer in one namespace.

    Attributes:
        terms: The terms that the leases share.
        first_token: The token of the first task. The other tokens follow consecutively.
        ns_prefix: The key prefix of the namespace.
        suffixes: The last `SUFFIX_BYTES` bytes of each task's key, concatenated.
        open_mask: Bit N is set if the lease of task N is open.
        is_stored: False if the grant exists only in this replica's memory.
    """

    terms: pb.LeaseTerms
    first_token: int
    ns_prefix: bytes
    suffixes: bytes
    open_mask: int = 0
    is_stored: bool = True

    @classmethod
    def decode(cls, data: bytes) -> Grant:
        """Decode the output of `encode`. All leases of the result are open."""
        stored = pb.Grant.FromString(data)
        grant = cls(stored.terms, stored.first_token, stored.ns_prefix, stored.suffixes)
        grant.open_mask = grant.full_mask
        return grant

    def encode(self) -> bytes:
        """Encode the parts of the grant that never change."""
        return pb.Grant(
            terms=self.terms, first_token=self.first_token, ns_prefix=self.ns_prefix, suffixes=self.suffixes
        ).SerializeToString()

    @property
    def count(self) -> int:
        """The number of tasks, including those whose leases have ended."""
        return len(self.suffixes) // SUFFIX_BYTES

    @property
    def full_mask(self) -> int:
        """The value of ``open_mask`` if every lease is open."""
        return (1 << self.count) - 1

    def get_key(self, kind: bytes) -> bytes:
        """Return the grant's storage key. It holds the last token, so that a forward scan finds any token."""
        return kind + (self.first_token + self.count - 1).to_bytes(8)

    def get_task_key(self, token: int) -> bytes:
        """Return the key of the task that was leased with ``token``, which must belong to this grant."""
        at = (token - self.first_token) * SUFFIX_BYTES
        return self.ns_prefix + self.suffixes[at : at + SUFFIX_BYTES]

    def list_open_tokens(self) -> list[int]:
        first, mask = self.first_token, self.open_mask
        return [first + position for position in range(mask.bit_length()) if mask >> position & 1]


def grants_in(store: Store) -> Iterator[Grant]:
    """Yield the stored grants that have open leases, oldest first."""
    grant = None
    for key, value in store.scan(GRANT, bytes([GRANT[0] + 1])):
        if grant is not None and key == grant.get_key(GRANT) + _MASK:
            grant.open_mask = int.from_bytes(value, "little")
            continue
        if grant is not None:
            yield grant
        grant = Grant.decode(value)
    if grant is not None:
        yield grant


class GrantTable:
    """The state machine's table of open leases, including changes that are not written yet.

    Attributes:
        by_token: The grant of each open lease. It may lack leases that were granted at cluster version 4.
        is_stored: True if the cluster version allows grants to be stored.
    """

    def __init__(self, requests: RequestTable) -> None:
        self.by_token: dict[int, Grant] = {}
        self.is_stored = False
        self._requests = requests
        self._unstored_ends: OrderedDict[int, bytes] = OrderedDict()
        """The task keys of the leases that ended most recently at cluster version 4, by token."""
        self._store: Store
        self._batch: Batch

    def open(self, store: Store) -> None:
        """Load the grants from ``store``."""
        self._store = store
        self.by_token = {token: grant for grant in grants_in(store) for token in grant.list_open_tokens()}

    def begin(self, batch: Batch) -> None:
        """Use ``batch`` for all further writes."""
        self._batch = batch

    def add(self, terms: pb.LeaseTerms, task_keys: Sequence[bytes], tokens: Sequence[int]) -> None:
        """Record new leases.

        Args:
            terms: The terms of the leases.
            task_keys: The keys of the tasks.
            tokens: The token of each task, or 0 if it was not leased. Tokens increase by one per position.
        """
        if not any(tokens):
            return
        ns_prefix = min(task_keys)[:-SUFFIX_BYTES]
        if not max(task_keys).startswith(ns_prefix):
            for task_key, token in zip(task_keys, tokens, strict=True):
                self.add(terms, [task_key], [token])
            return
        first_token = next(token - position for position, token in enumerate(tokens) if token)
        suffixes = b"".join([task_key[-SUFFIX_BYTES:] for task_key in task_keys])
        grant = Grant(terms, first_token, ns_prefix, suffixes, is_stored=self.is_stored)
        grant.open_mask = grant.full_mask
        self.by_token.update(dict.fromkeys(tokens, grant))
        if self.by_token.pop(0, None):
            grant.open_mask = sum(1 << position for position, token in enumerate(tokens) if token)
        if grant.is_stored:
            self._batch.put(grant.get_key(GRANT), grant.encode())
            if grant.open_mask != grant.full_mask:
                self._put_mask(grant)

    def end(self, leases: Iterable[tuple[int, bytes]], now_us: int) -> None:
        """Record that leases have ended. Each lease is given as a pair of token and task key."""
        previous_masks: dict[Grant, int] = {}
        pop = self.by_token.pop
        for token, task_key in leases:
            grant = pop(token, None)
            if grant is not None:
                if grant not in previous_masks:
                    previous_masks[grant] = grant.open_mask
                grant.open_mask ^= 1 << token - grant.first_token
            if grant is None or not grant.is_stored:
                self._end_unstored(token, task_key, now_us)
        for grant, previous_mask in previous_masks.items():
            if not grant.is_stored:
                continue
            if grant.open_mask:
                self._put_mask(grant)
                continue
            self._batch.delete(grant.get_key(GRANT))
            if previous_mask != grant.full_mask:
                self._batch.delete(grant.get_key(GRANT) + _MASK)
            self._retain(grant, now_us)

    def find_task_key(self, token: int) -> bytes | None:
        """Return the key of the task for which ``token`` was reserved, or None if that is not known anymore.

        This method is for leases that have ended. It reads only changes that have been written.
        """
        if token in self._unstored_ends:
            return self._unstored_ends[token]
        # A grant does not span log entries.
        lo, hi = token.to_bytes(8), (token | (1 << SEQUENCE_BITS) - 1).to_bytes(8) + b"\0"
        for kind in (ENDED_GRANT, GRANT):
            with closing(self._store.scan(kind + lo, kind + hi)) as scan:
                item = next(scan, None)
            if item is not None:
                grant = Grant.decode(item[1] if kind is GRANT else decode_result(item[1]))
                if grant.first_token <= token:
                    return grant.get_task_key(token)
        return None

    def _put_mask(self, grant: Grant) -> None:
        self._batch.put(
            grant.get_key(GRANT) + _MASK, grant.open_mask.to_bytes(-(-grant.count // 8), "little")
        )

    def _retain(self, grant: Grant, now_us: int) -> None:
        """Store the tasks of a grant whose leases have all ended, until the window of request IDs is over."""
        tasks = pb.Grant(first_token=grant.first_token, ns_prefix=grant.ns_prefix, suffixes=grant.suffixes)
        self._requests.remember(
            self._batch, grant.get_key(ENDED_GRANT), now_us, b"", tasks.SerializeToString()
        )

    def _end_unstored(self, token: int, task_key: bytes, now_us: int) -> None:
        """Remember the task of a lease that was granted at cluster version 4.

        Only some replicas know the grant of such a lease, so the writes must not depend on the grant.
        """
        if self.is_stored:
            grant = Grant(pb.LeaseTerms(), token, task_key[:-SUFFIX_BYTES], task_key[-SUFFIX_BYTES:])
            self._retain(grant, now_us)
            return
        self._unstored_ends[token] = task_key
        if len(self._unstored_ends) > _MAX_UNSTORED_ENDS:
            self._unstored_ends.popitem(last=False)
