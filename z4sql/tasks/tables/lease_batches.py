"""Stores the leases that are open, so that every leader can find a lease from its token alone.

A *lease batch* is a set of leases that one command gave to one consumer. Its leases have consecutive tokens
and share their terms: the duration, the attempt timeout and the consumer's session. A lease batch is written
once, and a bit mask records which of its leases have ended. The number of writes therefore depends on the
number of commands, not on the number of tasks.

A lease is open until it is settled or expires. A revoked lease (`z4sql.tasks.transitions.revoked`) is still
open. After its last lease has ended, a lease batch is retained for as long as a request ID, so that a
repeated ack can be recognized.

A stored task can have a lease without a lease batch, because releases before 0.4.0 wrote none.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import repeat
from typing import Final

from raftcore import Batch, Item, Store
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    ENDED_LEASE_BATCH,
    LEASE_BATCH,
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
"""The suffix that turns the key of a lease batch into the key of its bit mask."""


class LeaseBatch:
    """The leases that one command gave to one consumer in one namespace.

    Attributes:
        message: The parts of the lease batch that never change, as they are stored.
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
        """Return the key of the task that was leased with ``token``, which must be in this lease batch."""
        at = (token - self.first_token) * SUFFIX_BYTES
        return self.message.ns_prefix + self.message.suffixes[at : at + SUFFIX_BYTES]

    def list_open_tokens(self) -> list[int]:
        first = self.first_token
        mask = self.open_mask
        return [first + position for position in range(mask.bit_length()) if (mask >> position) & 1]


def read_lease_batches(store: Store) -> Iterator[LeaseBatch]:
    """Return the stored lease batches that have open leases, oldest first."""
    return decode_lease_batches(store.scan(LEASE_BATCH, prefix_end(LEASE_BATCH)))


def decode_lease_batches(rows: Iterable[Item]) -> Iterator[LeaseBatch]:
    """Yield the lease batches in ``rows``, which are all rows of the kind `LEASE_BATCH` in key order."""
    # A mask directly follows its lease batch, so a lease batch is complete only when the next one starts.
    lease_batch = None
    for key, value in rows:
        if lease_batch is not None and key == LEASE_BATCH + lease_batch.key + _MASK:
            lease_batch.open_mask = int.from_bytes(value, "little")
            continue

        if lease_batch is not None:
            yield lease_batch
        lease_batch = LeaseBatch(pb.Grant.FromString(value))

    if lease_batch is not None:
        yield lease_batch


class LeaseBatchTable:
    """The state machine's table of open leases, including changes that are not written yet.

    Attributes:
        by_token: The lease batch of each open lease.
    """

    def __init__(self, requests: RequestTable) -> None:
        self.by_token: dict[int, LeaseBatch] = {}
        self._requests = requests
        self._store: Store
        self._batch: Batch

    def open(self, store: Store) -> None:
        """Load the lease batches from ``store``."""
        self._store = store
        self.by_token = {
            token: lease_batch
            for lease_batch in read_lease_batches(store)
            for token in lease_batch.list_open_tokens()
        }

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
            # A lease batch has one namespace, so tasks of several namespaces get one lease batch each.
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
        lease_batch = LeaseBatch(message)

        self.by_token.update(zip(tokens, repeat(lease_batch)))
        if self.by_token.pop(0, None):
            # Some tasks were not leased, so their bits are clear from the start.
            lease_batch.open_mask = sum(1 << position for position, token in enumerate(tokens) if token)
            self._put_mask(lease_batch)
        self._batch.put(LEASE_BATCH + lease_batch.key, message.SerializeToString())

    def end(self, leases: Mapping[int, bytes], monotonic_us: int) -> None:
        """Record that leases have ended. ``leases`` maps the token of each to the key of its task."""
        tokens_by_lease_batch: dict[LeaseBatch | None, list[int]] = defaultdict(list)
        for token in leases:
            tokens_by_lease_batch[self.by_token.pop(token, None)].append(token)

        for lease_batch, tokens in tokens_by_lease_batch.items():
            if lease_batch is None:
                # These leases have no lease batch. Each gets one now, so that a repeated ack is recognized.
                for token in tokens:
                    ns_prefix, suffix = split_task_key(leases[token])
                    message = pb.Grant(first_token=token, ns_prefix=ns_prefix, suffixes=suffix)
                    self._retain(LeaseBatch(message), monotonic_us)
            elif len(tokens) < lease_batch.open_mask.bit_count():
                # Other leases of the lease batch remain open.
                lease_batch.open_mask -= sum([1 << (token - lease_batch.first_token) for token in tokens])
                self._put_mask(lease_batch)
            else:
                # The last leases have ended. A mask is stored only if some leases were closed before.
                self._batch.delete(LEASE_BATCH + lease_batch.key)
                if lease_batch.open_mask != lease_batch.full_mask:
                    self._batch.delete(LEASE_BATCH + lease_batch.key + _MASK)
                self._retain(lease_batch, monotonic_us)

    def find_task_key(self, token: int) -> bytes | None:
        """Return the key of the task for which ``token`` was reserved, or None if that is not known anymore.

        This method is for leases that have ended. It reads only changes that have been written.
        """
        # A lease batch is stored under its last token, and does not span log entries. The scan therefore runs
        # from this token to the last possible token of its log entry.
        last_token = token | ((1 << SEQUENCE_BITS) - 1)
        lo = token.to_bytes(8)
        hi = key_after(last_token.to_bytes(8))

        for kind in (ENDED_LEASE_BATCH, LEASE_BATCH):
            with closing(self._store.scan(kind + lo, kind + hi)) as scan:
                item = next(scan, None)
            if item is None:
                continue

            # An ended lease batch is stored like the result of a request.
            _, value = item
            encoded = value if kind is LEASE_BATCH else decode_result(value)
            lease_batch = LeaseBatch(pb.Grant.FromString(encoded))
            if lease_batch.first_token <= token:
                return lease_batch.get_task_key(token)
        return None

    def _put_mask(self, lease_batch: LeaseBatch) -> None:
        mask = lease_batch.open_mask
        size_bytes = mask.bit_length() // 8 + 1
        self._batch.put(LEASE_BATCH + lease_batch.key + _MASK, mask.to_bytes(size_bytes, "little"))

    def _retain(self, lease_batch: LeaseBatch, monotonic_us: int) -> None:
        """Store a lease batch whose leases have all ended, until the window of request IDs is over."""
        data = lease_batch.message.SerializeToString()
        self._requests.remember(self._batch, ENDED_LEASE_BATCH + lease_batch.key, monotonic_us, b"", data)
