"""Stores the leases that are open, so that every leader can find a lease from its token alone.

A *grant* is a set of leases that one command gave to one consumer. Its leases have consecutive tokens and
share their terms: the duration, the attempt timeout and the consumer's session. A grant is written once, and
a bit mask records which of its leases have ended. The number of writes therefore depends on the number of
commands, not on the number of tasks.

A lease is open until it is settled or expires. A revoked lease (`z4sql.tasks.transitions.revoked`) is still
open. After its last lease has ended, a grant is retained for as long as a request ID, so that a repeated ack
can be recognized.

A stored task can have a lease without a grant, because releases before 0.4.0 wrote none.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import repeat
from typing import Final

from raftcore import Batch, Item, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    ENDED_GRANT,
    GRANT,
    SEQUENCE_BITS,
    SUFFIX_BYTES,
    key_after,
    namespace_of_task,
    prefix_end,
    split_task_key,
    suffix_of,
)
from z4sql.tasks.tables.requests import RequestTable, decode_result

_MASK: Final = b"m"
"""The suffix that turns the key of a grant into the key of its bit mask."""


class LeaseGrant:
    """The leases that one command gave to one consumer in one namespace.

    Attributes:
        message: The parts of the grant that never change, as they are stored.
        first_token: The token of the first task. The other tokens follow consecutively.
        key: The storage key without its kind. It is the last token, so that a forward scan finds any token.
        full_mask: The value of ``open_mask`` if every lease is open.
        open_mask: Bit N is set if the lease of task N is open.
    """

    __slots__ = ("first_token", "full_mask", "key", "message", "open_mask")

    def __init__(self, message: pb.Grant) -> None:
        count = len(message.suffixes) // SUFFIX_BYTES
        self.message = message
        self.first_token = message.first_token
        self.key = (self.first_token + count - 1).to_bytes(8)
        self.open_mask = self.full_mask = (1 << count) - 1

    @property
    def terms(self) -> pb.LeaseTerms:
        return self.message.terms

    def get_task_key(self, token: int) -> bytes:
        """Return the key of the task that was leased with ``token``, which must belong to this grant."""
        at = (token - self.first_token) * SUFFIX_BYTES
        return self.message.ns_prefix + self.message.suffixes[at : at + SUFFIX_BYTES]

    def list_open_tokens(self) -> list[int]:
        first = self.first_token
        mask = self.open_mask
        return [first + position for position in range(mask.bit_length()) if (mask >> position) & 1]


def grants_in(store: Store) -> Iterator[LeaseGrant]:
    """Return the stored grants that have open leases, oldest first."""
    return decode_grants(store.scan(GRANT, prefix_end(GRANT)))


def decode_grants(rows: Iterable[Item]) -> Iterator[LeaseGrant]:
    """Yield the grants in ``rows``, which are all rows of the kind `GRANT` in key order."""
    # A mask directly follows its grant, so a grant is complete only when the next one starts.
    grant = None
    for key, value in rows:
        if grant is not None and key == GRANT + grant.key + _MASK:
            grant.open_mask = int.from_bytes(value, "little")
            continue

        if grant is not None:
            yield grant
        grant = LeaseGrant(pb.Grant.FromString(value))

    if grant is not None:
        yield grant


class GrantTable:
    """The state machine's table of open leases, including changes that are not written yet.

    Attributes:
        by_token: The grant of each open lease.
    """

    def __init__(self, requests: RequestTable) -> None:
        self.by_token: dict[int, LeaseGrant] = {}
        self._requests = requests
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

        ns_prefix = namespace_of_task(min(task_keys))
        if not max(task_keys).startswith(ns_prefix):
            # A grant has one namespace, so tasks of several namespaces get one grant each.
            for task_key, token in zip(task_keys, tokens, strict=True):
                self.add(terms, [task_key], [token])
            return

        first_token = tokens[0]
        if not first_token:
            # The first task was not leased. Count back to the token that it would have had.
            highest = max(tokens)
            first_token = highest - tokens.index(highest)

        suffixes = b"".join(map(suffix_of, task_keys))
        message = pb.Grant(terms=terms, first_token=first_token, ns_prefix=ns_prefix, suffixes=suffixes)
        grant = LeaseGrant(message)

        self.by_token.update(zip(tokens, repeat(grant)))
        if self.by_token.pop(0, None):
            # Some tasks were not leased, so their bits are clear from the start.
            grant.open_mask = sum(1 << position for position, token in enumerate(tokens) if token)
            self._put_mask(grant)
        self._batch.put(GRANT + grant.key, message.SerializeToString())

    def end(self, leases: Mapping[int, bytes], now_us: int) -> None:
        """Record that leases have ended. ``leases`` maps the token of each to the key of its task."""
        tokens_by_grant: dict[LeaseGrant | None, list[int]] = defaultdict(list)
        for token in leases:
            tokens_by_grant[self.by_token.pop(token, None)].append(token)

        for grant, tokens in tokens_by_grant.items():
            if grant is None:
                # These leases have no grant. Each gets one now, so that a repeated ack is recognized.
                for token in tokens:
                    ns_prefix, suffix = split_task_key(leases[token])
                    message = pb.Grant(first_token=token, ns_prefix=ns_prefix, suffixes=suffix)
                    self._retain(LeaseGrant(message), now_us)
            elif len(tokens) < grant.open_mask.bit_count():
                # Other leases of the grant remain open.
                grant.open_mask -= sum([1 << (token - grant.first_token) for token in tokens])
                self._put_mask(grant)
            else:
                # The last leases have ended. A mask is stored only if some leases were closed before.
                self._batch.delete(GRANT + grant.key)
                if grant.open_mask != grant.full_mask:
                    self._batch.delete(GRANT + grant.key + _MASK)
                self._retain(grant, now_us)

    def find_task_key(self, token: int) -> bytes | None:
        """Return the key of the task for which ``token`` was reserved, or None if that is not known anymore.

        This method is for leases that have ended. It reads only changes that have been written.
        """
        # A grant is stored under its last token, and does not span log entries. The scan therefore runs from
        # this token to the last possible token of its log entry.
        last_token = token | ((1 << SEQUENCE_BITS) - 1)
        lo = token.to_bytes(8)
        hi = key_after(last_token.to_bytes(8))

        for kind in (ENDED_GRANT, GRANT):
            with closing(self._store.scan(kind + lo, kind + hi)) as scan:
                item = next(scan, None)
            if item is None:
                continue

            # An ended grant is stored like the result of a request.
            _, value = item
            encoded = value if kind is GRANT else decode_result(value)
            grant = LeaseGrant(pb.Grant.FromString(encoded))
            if grant.first_token <= token:
                return grant.get_task_key(token)
        return None

    def _put_mask(self, grant: LeaseGrant) -> None:
        mask = grant.open_mask
        size_bytes = mask.bit_length() // 8 + 1
        self._batch.put(GRANT + grant.key + _MASK, mask.to_bytes(size_bytes, "little"))

    def _retain(self, grant: LeaseGrant, now_us: int) -> None:
        """Store a grant whose leases have all ended, until the window of request IDs is over."""
        data = grant.message.SerializeToString()
        self._requests.remember(self._batch, ENDED_GRANT + grant.key, now_us, b"", data)
