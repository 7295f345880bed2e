"""Implements watches, which stream the current keys and then each change exactly once and in order.

New changes are read once and distributed only to the watchers whose prefix matches. A watcher that falls
behind or starts at an older index reads from the state machine's change history instead.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from operator import itemgetter

from raftcore import Pacer, RaftError
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.errors import Unavailable
from raftcore.kv.machine import KvMachine

_CHANGES = 1_000
"""The target number of changes per watch message.

A message can have more, because the changes of one log entry are never split.
"""
_MAX_WAITING_CHANGES = 10_000
_MAX_WAITING_BYTES = 4 << 20
"""The maximum total size of the changes that are queued for one watcher, in bytes.

If a watcher exceeds this limit or `_MAX_WAITING_CHANGES`, its queue is dropped, and it rereads the changes
from the state machine.
"""
WAKEUPS_PER_ITERATION = 128
"""The number of watchers that are woken in one iteration of the event loop."""
MAX_CONCURRENT_READS = 4
"""The maximum number of watchers that may catch up from the state machine concurrently.

This limits memory use, because each such watcher builds a separate message of up to 10 MiB.
"""
_READ_SLOT_TIMEOUT_S = 0.25
"""How long one watcher may occupy one of the `MAX_CONCURRENT_READS` slots, in seconds.

The timeout prevents a client that has stopped reading from blocking other watchers.
"""
_PROGRESS_S = 15.0
"""The interval between progress messages to an idle watcher, in seconds."""


@dataclass
class _ChangeBatch:
    """The newly applied changes whose keys match a watched prefix.

    All watchers whose prefixes match the same changes share one instance.
    """

    index: int
    changes: list[tuple[int, bytes]]
    """The encoded changes, sorted by key. Each is paired with its position in the order of application."""
    size_bytes: int

    @cached_property
    def message(self) -> pb.Changes:
        """The changes as one protobuf message.

        The message is built on first use, so that building it does not slow down the application of log
        entries.
        """
        message = pb.Changes(index=self.index)
        for _, data in sorted(self.changes):
            message.changes.add().MergeFromString(data)
        return message


class _Inbox:
    """The changes that are waiting to be sent to one watcher."""

    def __init__(self) -> None:
        self.batches: list[_ChangeBatch] = []
        self.count = 0
        self.size_bytes = 0
        self.has_overflowed = False
        """True if changes were dropped, so that the watcher must read them from the state machine."""
        self.has_changes = asyncio.Event()
        self.end = ""
        """The reason why the watch was closed, or empty while it is open."""

    def add(self, portion: _ChangeBatch) -> None:
        if self.has_overflowed:
            return
        self.batches.append(portion)
        self.count += len(portion.changes)
        self.size_bytes += portion.size_bytes

        # A single portion is shared, so it costs less than a separate read for each watcher.
        is_over_limit = self.count > _MAX_WAITING_CHANGES or self.size_bytes > _MAX_WAITING_BYTES
        if is_over_limit and len(self.batches) > 1:
            self.mark_overflowed()

    def mark_overflowed(self) -> None:
        """Drop the queued changes, and record that the watcher must reread them from the state machine."""
        self.has_overflowed = True
        self.batches.clear()

    def take(self, index: int) -> pb.Changes:
        """Dequeue all changes, and return them as one message.

        ``index`` is the log index up to which changes have been distributed to the watchers. A single queued
        message is returned unchanged. Otherwise, the queued messages are merged, and the result reports
        ``index`` as the watcher's new position.
        """
        batches = self.batches
        self.batches = []
        self.count = 0
        self.size_bytes = 0
        if len(batches) == 1:
            return batches[0].message

        merged = pb.Changes()
        for portion in batches:
            merged.MergeFrom(portion.message)
        merged.index = index
        return merged

    async def wait(self) -> None:
        """Wait for new changes, for at most `_PROGRESS_S`.

        Raises:
            Unavailable: If `Watches.end` was called.
        """
        try:
            async with asyncio.timeout(_PROGRESS_S):
                await self.has_changes.wait()
        except TimeoutError:
            return
        self.has_changes.clear()
        if self.end:
            raise Unavailable(self.end)


class Watches:
    """The set of active watches on one replica.

    ``state`` is a function that returns the replica's state machine, or raises `RaftError` if the state is
    unavailable.
    """

    def __init__(self, state: Callable[[], KvMachine]) -> None:
        self._state = state
        self._index = 0
        """The log index up to which changes have been distributed to the inboxes."""
        self._inboxes: dict[bytes, set[_Inbox]] = {}
        """The queues of unsent changes of all up-to-date watchers, by watched key prefix."""
        self._lengths: Counter[int] = Counter()
        """The number of watchers for each prefix length."""
        self._wakeups = Pacer(WAKEUPS_PER_ITERATION)
        self._read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)

    def notify(self, _applied: object = None) -> None:
        """Distribute new changes to watchers. Call this after applying entries or installing a snapshot."""
        if not self._inboxes:
            return
        try:
            state = self._state()
        except RaftError:
            return

        while (found := state.changes(self._index + 1, _CHANGES)) is not None:
            if found.index <= self._index:
                return
            self._index = found.index
            self._distribute(found)

        # The history no longer has the next changes, so every watcher must reread from the state machine.
        self._index = state.applied
        for inboxes in self._inboxes.values():
            for inbox in inboxes:
                inbox.mark_overflowed()
                self._wakeups.submit(inbox.has_changes.set)

    def _distribute(self, batch: pb.Changes) -> None:
        """Queue each change in ``batch`` for the watchers whose prefix matches its key.

        The cost grows with the number of changes plus the number of watchers, not with their product.
        """
        # Sorted by key, the changes that match a prefix form one range. The offsets give its size.
        rows = sorted(
            (change.key, position, change.SerializeToString())
            for position, change in enumerate(batch.changes)
        )
        keys = [key for key, _, _ in rows]
        changes = [(position, data) for _, position, data in rows]
        offsets = [0, *accumulate(len(data) for _, data in changes)]

        # Try every watched prefix, unless it is cheaper to derive the prefixes from the changed keys.
        prefixes: Iterable[bytes] = self._inboxes
        if len(keys) * len(self._lengths) < len(self._inboxes):
            key_prefixes = {key[:length] for key in keys for length in self._lengths}
            prefixes = key_prefixes & self._inboxes.keys()

        batches: dict[tuple[int, int], _ChangeBatch] = {}
        for prefix in prefixes:
            lo = bisect_left(keys, prefix)
            if lo == len(keys) or not keys[lo].startswith(prefix):
                continue
            cut_to_prefix = itemgetter(slice(len(prefix)))
            hi = bisect_right(keys, prefix, lo, key=cut_to_prefix)
            if (lo, hi) not in batches:
                batches[lo, hi] = _ChangeBatch(batch.index, changes[lo:hi], offsets[hi] - offsets[lo])

            for inbox in self._inboxes[prefix]:
                # Only the first change in an empty inbox needs to wake the watcher.
                if not (inbox.batches or inbox.has_overflowed):
                    self._wakeups.submit(inbox.has_changes.set)
                inbox.add(batches[lo, hi])

    def end(self, reason: str) -> None:
        """Close every watch that is waiting for changes.

        Each raises `Unavailable` with the message ``reason``.
        """
        for inboxes in self._inboxes.values():
            for inbox in inboxes:
                inbox.end = reason
                self._wakeups.submit(inbox.has_changes.set)

    async def watch(self, prefix: bytes, from_index: int) -> AsyncGenerator[pb.Changes]:
        """Yield changes to the keys with ``prefix`` indefinitely. See `WatchRequest`.

        If ``from_index`` is 0, the watch first lists the current keys in pages. Changes to keys that were
        already listed are sent between the pages, so the listing is consistent with one log index at the
        ``ready`` marker. Watchers share messages, so callers must not modify them.

        The first message never waits for a change, so that a client knows that its watch was accepted.

        Raises:
            RaftError: If the state is unavailable, or if `end` was called.
        """
        index = from_index - 1
        is_first = True
        last_sent_key: bytes | None = None
        """The last key of the initial listing that was sent, or None if no listing is in progress."""
        while True:
            # Read from the state machine until the watcher is up to date.
            async with hold_slot(self._read_slots, _READ_SLOT_TIMEOUT_S):
                message, index, last_sent_key = self._read_next(prefix, index, last_sent_key)
                if message is None and is_first:
                    message = pb.Changes(index=index)
                if message is not None:
                    if message.changes or is_first:
                        is_first = False
                        yield message
                    message = None  # A watcher that waits must not retain its last message.
                    continue

            # Then receive new changes through an inbox, until the watcher falls behind.
            with self._register_inbox(prefix, index) as inbox:
                while not inbox.has_overflowed:
                    await inbox.wait()
                    if not inbox.has_overflowed:
                        index = self._index
                        yield inbox.take(index)

    def _read_next(
        self, prefix: bytes, index: int, last_sent_key: bytes | None
    ) -> tuple[pb.Changes | None, int, bytes | None]:
        """Build the next message for a watcher that is listing the current keys or catching up on changes.

        Args:
            prefix: The watched key prefix.
            index: The log index up to which the watcher has received all changes.
            last_sent_key: The last key that the listing has sent, or None if no listing is in progress.

        Returns:
            The message, followed by the new values of ``index`` and ``last_sent_key``. The message is None if
            the watcher is up to date.
        """
        state = self._state()

        # A watcher that is ahead of the state followed a store that was replaced by an older copy.
        found = state.changes(index + 1, _CHANGES) if 0 <= index <= state.applied else None
        if found is None:
            # The watcher cannot continue from `index`, so start a listing of the current keys.
            return pb.Changes(changes=[pb.Change(kind="begin")]), state.applied, b""

        if found.index > index:
            # During a listing, omit the keys that a later page will contain.
            changes = [
                change
                for change in found.changes
                if change.key.startswith(prefix) and (last_sent_key is None or change.key <= last_sent_key)
            ]
            index = found.index
        elif last_sent_key is not None:
            # Nothing was applied since the changes before this page were read.
            page = state.scan(prefix, _CHANGES, last_sent_key)
            changes = [
                pb.Change(kind="set", key=item.key, value=item.value, version=item.version)
                for item in page.items
            ]
            if page.more:
                last_sent_key = page.items[-1].key
            else:
                last_sent_key = None
                changes.append(pb.Change(kind="ready", index=index))
        else:
            return None, index, last_sent_key

        # A client cannot resume in the middle of a listing, so those messages report no index.
        resume_index = index if last_sent_key is None else 0
        return pb.Changes(index=resume_index, changes=changes), index, last_sent_key

    @contextmanager
    def _register_inbox(self, prefix: bytes, index: int) -> Iterator[_Inbox]:
        """Provide a queue that receives new changes to keys with ``prefix`` during the ``with`` block.

        The watcher must already have received all changes up to the applied index ``index``.
        """
        self.notify()
        self._index = index

        inbox = _Inbox()
        self._inboxes.setdefault(prefix, set()).add(inbox)
        self._lengths[len(prefix)] += 1
        try:
            yield inbox
        finally:
            self._inboxes[prefix].discard(inbox)
            if not self._inboxes[prefix]:
                del self._inboxes[prefix]
            self._lengths[len(prefix)] -= 1
            if not self._lengths[len(prefix)]:
                del self._lengths[len(prefix)]


@asynccontextmanager
async def hold_slot(slots: asyncio.Semaphore, timeout_s: float) -> AsyncIterator[None]:
    """Acquire one of ``slots`` for an ``async with`` block, which a slow watcher may block for a long time.

    The slot is released in the event loop iteration after the block exits, or after ``timeout_s`` seconds.
    """
    await slots.acquire()

    # A future completes only once, so the slot is released once, by the timer or by the end of the block.
    loop = asyncio.get_running_loop()
    holding = loop.create_future()
    holding.add_done_callback(lambda _: slots.release())
    timer = loop.call_later(timeout_s, holding.cancel)
    try:
        yield
    finally:
        timer.cancel()
        holding.cancel()
