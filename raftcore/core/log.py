"""The in-memory view of the Raft log, and the tracking of its writes to disk.

The log's indexes always satisfy::

    first-1 <= applied <= applying <= commit <= last         durable <= last

``applying`` is the last index that was passed to the host to be applied. The newest entries (the tail) are
cached in memory, up to a size limit. The terms of the whole log are stored as runs of (first index, term), so
`RaftLog.term` never reads from disk.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from raftcore.core.errors import DataLost, InvariantViolation, require
from raftcore.core.membership import ConfigHistory
from raftcore.core.ready import WriteSet
from raftcore.core.types import NO_LOG, Entry, HardState, Index, LogEnd, NodeId, Range, Recovered, Term, Token

ENTRY_OVERHEAD_BYTES = 32
"""The per-entry overhead, in bytes, that is added to the data size when computing memory and message
sizes.
"""

_NO_INDEX = Index(0)

_MAX_APPLY_BATCHES = 2
"""The maximum number of full batches of committed entries that may be waiting to be applied."""

_MAX_UNCACHED_ENTRIES = 256
"""The maximum number of entries to apply in one batch when the entries must be read from disk.

Such a batch is limited by count because the sizes of its entries are not known in advance.
"""


class RaftLog:
    """A replica's view of its log: the index bounds, the terms and a cache of the newest entries.

    Change ``commit``, ``durable`` and ``applying`` only through the methods of this class.
    """

    def __init__(self, recovered: Recovered, max_tail_bytes: int) -> None:
        """Initialize the log from the state that was recovered from storage.

        Raises:
            DataLost: If the applied or commit index is past the end of the log, or if the state machine needs
                entries that have been compacted.
        """
        first = recovered.first_index
        last = recovered.last_index
        applied = recovered.applied
        if recovered.repair_target != NO_LOG:
            # During a repair, the log may still lack entries that the state machine has already applied.
            applied = min(applied, last)

        for description, index in (("applied", applied), ("committed", recovered.hard_state.commit)):
            if index > last:
                raise DataLost(
                    f"entries are missing: the log ends at index {last}, but entry {index} was {description}"
                )
        if recovered.applied < first - 1:
            raise DataLost(
                f"entries are missing: the state machine has applied index {recovered.applied}, but the log "
                f"starts at index {first}"
            )

        self.first = first
        self.last = last
        self.commit = Index(max(recovered.hard_state.commit, applied))
        self.applied = applied
        self.applying = applied
        self.durable = last

        # Run k is the sequence of entries from index _run_starts[k] on that have the term _run_terms[k].
        self._previous_term = recovered.previous_term
        self._run_starts = [start for start, _ in recovered.term_runs]
        self._run_terms = [term for _, term in recovered.term_runs]

        self._max_tail_bytes = max_tail_bytes
        self._tail: list[Entry] = []
        self._tail_first = Index(last - len(recovered.tail) + 1)
        # _ends[k] is the cumulative size of all entries ever cached, up to and including _tail[k]. The size
        # of a range is therefore a single subtraction.
        self._ends: list[int] = []
        self._dropped_bytes = 0

        # The last index and the size of each batch that was passed to the host and is not yet applied.
        self._applying_batches: deque[tuple[Index, int]] = deque()
        self._applying_bytes = 0

        self._cache(recovered.tail)
        if recovered.tail:
            require(
                recovered.tail[-1].index == last, "the recovered tail must end at the last index", last=last
            )

    @property
    def last_term(self) -> Term:
        return self._run_terms[-1] if self._run_terms else self._previous_term

    @property
    def end(self) -> LogEnd:
        return LogEnd(self.last_term, self.last)

    @property
    def tail_first(self) -> Index:
        """The index of the oldest entry that is cached in memory."""
        return self._tail_first

    @property
    def tail_bytes(self) -> int:
        """The size of the entries that are cached in memory."""
        return self._ends[-1] - self._dropped_bytes if self._ends else 0

    def term(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is outside ``[first - 1, last]``."""
        if index < self.first:
            # Of the compacted entries, only the last one has a known term.
            return self._previous_term if index == self.first - 1 else None
        if index > self.last:
            return None

        if index >= self._run_starts[-1]:
            # Most lookups are in the newest run, which needs no search.
            return self._run_terms[-1]
        run = bisect_right(self._run_starts, index) - 1
        return self._run_terms[run]

    def known_term(self, index: Index) -> Term:
        """Return the term of the entry at ``index``.

        Raises:
            InvariantViolation: If ``index`` is outside ``[first - 1, last]``.
        """
        term = self.term(index)
        if term is None:
            raise InvariantViolation(f"index {index} is outside of the log [{self.first}, {self.last}]")
        return term

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return True if a log with this last entry is at least as up to date as this log. Thesis §3.6.1."""
        own_term = self.last_term
        if last_term != own_term:
            return last_term > own_term
        return last_index >= self.last

    def contradicts_committed(self, index: Index, term: Term) -> bool:
        """Return True if another log's entry (``index``, ``term``) conflicts with committed entries here.

        Terms never decrease along a log, so a conflict can also be detected at an index that is compacted or
        not yet committed.
        """
        if index > self.commit:
            # The entry follows the committed entries, so its term cannot be lower than theirs.
            return term < self.known_term(self.commit)

        own_term = self.term(index)
        if own_term is None:
            # The entry is compacted, so its term cannot be higher than that of the last compacted entry.
            return term > self._previous_term
        return term != own_term

    def newest_at_most(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return the (index, term) of the newest entry at or below ``index`` with a term of at most ``term``.

        The returned term is 0 if the search reaches an index whose term is unknown.

        This lets one probe skip a whole conflicting term in either log. For example, the leader of term 5
        probes at index 9. The follower responds with (6, 3). The leader continues at index 3, its last entry
        with a term of at most 3::

            leader    1 1 1 5 5 5 5 5 5
            follower  1 1 1 3 3 3

        Thesis §3.5.
        """
        while index >= self.first:
            found = self.term(index)
            if found is None:
                return index, Term(0)
            if found <= term:
                return index, found

            # All entries of this run have a term that is too high, so continue before the run.
            run = bisect_right(self._run_starts, index) - 1
            index = Index(self._run_starts[run] - 1)

        return index, self.term(index) or Term(0)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append a non-empty sequence of entries, which must start at index ``last + 1``."""
        require(
            entries[0].index == self.last + 1,
            "the log must have no gaps",
            last=self.last,
            appended=entries[0].index,
        )

        # A new run starts at each change of term, and at the first entry of an empty log.
        term = self.last_term
        for entry in entries:
            if entry.term != term or not self._run_terms:
                require(
                    entry.term >= term,
                    "terms in the log must not decrease",
                    index=entry.index,
                    term=entry.term,
                )
                term = entry.term
                self._run_starts.append(entry.index)
                self._run_terms.append(term)

        self.last = entries[-1].index
        self._cache(entries)

    def truncate(self, truncate_from: Index) -> None:
        """Delete all entries at or above ``truncate_from``. Thesis §3.5.

        Raises:
            InvariantViolation: If this would delete a committed entry.
        """
        require(
            truncate_from > self.commit,
            "committed entries must not be truncated",
            truncate_from=truncate_from,
            commit=self.commit,
        )

        while self._run_starts and self._run_starts[-1] >= truncate_from:
            self._run_starts.pop()
            self._run_terms.pop()
        self.last = Index(truncate_from - 1)
        self.durable = min(self.durable, self.last)

        keep_count = max(0, truncate_from - self._tail_first)
        del self._tail[keep_count:]
        del self._ends[keep_count:]
        self._tail_first = min(self._tail_first, truncate_from)

    def slice(self, lo: Index, hi: Index) -> list[Entry] | None:
        """Return the entries in ``[lo, hi)``, or None if some of them are no longer cached in memory."""
        offset = lo - self._tail_first
        if offset < 0:
            return None
        return self._tail[offset : hi - self._tail_first]

    def read(self, lo: Index, max_bytes: int) -> list[Entry] | None:
        """Return the entries from ``lo`` on that fit in ``max_bytes``, or None if they are not in memory.

        The result has at least one entry, unless ``lo`` is ``last + 1``.
        """
        offset = lo - self._tail_first
        if offset < 0:
            return None
        if lo >= self.last:
            # There is at most one entry, so the size limit does not apply.
            return self._tail[offset:]

        hi = self.reach(lo, Index(self.last + 1), max_bytes)
        return self.slice(lo, hi)

    def reach(self, lo: Index, hi: Index, max_bytes: int) -> Index:
        """Return the exclusive end index of the longest prefix of ``[lo, hi)`` that fits in ``max_bytes``.

        The prefix has at least one entry. The entry at ``lo`` must be cached in memory.
        """
        offset = lo - self._tail_first
        bytes_before = self._ends[offset - 1] if offset else self._dropped_bytes

        # The cumulative sizes are sorted, so a binary search finds the first entry that does not fit.
        end = self._tail_first + bisect_right(self._ends, bytes_before + max_bytes, offset)
        end = max(end, lo + 1)
        return Index(min(hi, end))

    def size(self, lo: Index, hi: Index) -> int:
        """Return the size in bytes of the entries in ``[lo, hi)``, counting only those cached in memory."""
        return self._bytes_before(hi) - self._bytes_before(lo)

    def advance_commit(self, index: Index) -> None:
        """Set the commit index to ``index``, which must be in ``[commit, last]``. Thesis §3.5."""
        require(
            self.commit <= index <= self.last,
            "the commit index must not decrease or exceed the last index",
            commit=self.commit,
            to=index,
            last=self.last,
        )
        self.commit = index

    def advance_durable(self, index: Index) -> None:
        """Record that the entries up to ``index`` are durable, and trim the in-memory cache if it is full."""
        require(
            index <= self.last,
            "the durable index must not exceed the last index",
            index=index,
            last=self.last,
        )

        self.durable = max(self.durable, index)
        if self._ends and self._ends[-1] - self._dropped_bytes > self._max_tail_bytes:
            self._evict()

    def next_apply_range(self, max_bytes: int) -> Range | None:
        """Return the index range of the next batch of entries to apply, and advance ``applying`` past it.

        The batch has only entries that are both committed and durable on this replica. Thesis §3.5, §10.2.1.

        Args:
            max_bytes: The soft size limit of the batch.

        Returns:
            The range, or None if there are no such entries or too many earlier batches are still unapplied.
        """
        if self._applying_bytes >= max_bytes * _MAX_APPLY_BATCHES:
            return None

        lo = Index(self.applying + 1)
        hi = Index(min(self.commit, self.durable) + 1)
        if lo >= hi:
            return None

        if lo >= self._tail_first:
            hi = self.reach(lo, hi, max_bytes)
            size = self.size(lo, hi)
        else:
            # The entries must be read from disk. Their size is unknown, so they count as a full batch.
            hi = min(hi, self._tail_first, Index(lo + _MAX_UNCACHED_ENTRIES))
            size = max_bytes

        self.applying = Index(hi - 1)
        self._applying_batches.append((self.applying, size))
        self._applying_bytes += size
        return Range(lo, hi)

    def advance_applied(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to ``index``."""
        if index <= self.applied:
            return
        require(
            index <= self.applying,
            "only dispatched entries can be applied",
            applied=self.applied,
            to=index,
            applying=self.applying,
        )
        self.applied = index

        batches = self._applying_batches
        while batches:
            batch_last, batch_bytes = batches[0]
            if batch_last > index:
                break
            batches.popleft()
            self._applying_bytes -= batch_bytes

    def compact(self, first: Index) -> None:
        """Discard the entries below ``first``, retaining only the term of entry ``first - 1``. Thesis §5."""
        if first <= self.first:
            return
        require(
            first <= self.applied + 1,
            "only applied entries can be compacted",
            first=first,
            applied=self.applied,
        )

        self._previous_term = self.known_term(Index(first - 1))
        if first > self.last:
            # No entries remain.
            self._run_starts = []
            self._run_terms = []
        else:
            # The run that contains `first` now starts there, and the earlier runs are discarded.
            run = bisect_right(self._run_starts, first) - 1
            self._run_starts = [first, *self._run_starts[run + 1 :]]
            self._run_terms = self._run_terms[run:]

        self.first = first
        if first > self._tail_first:
            self._drop_cached(first - self._tail_first)

    def restart_after(self, index: Index, term: Term) -> None:
        """Reset the log to be empty, following a snapshot that ends at (``index``, ``term``). Thesis §5."""
        self.first = Index(index + 1)
        self.last = index
        self._previous_term = term
        self._run_starts = []
        self._run_terms = []

        self._tail = []
        self._ends = []
        self._tail_first = self.first

        # Everything in the snapshot is committed, durable and applied.
        self.commit = index
        self.durable = index
        self.applied = index
        self.applying = index
        self._applying_batches.clear()
        self._applying_bytes = 0

    def fast_forward_applied(self, index: Index) -> None:
        """Mark the entries up to ``index`` as committed and applied, because a snapshot includes them.

        The log must contain the entry at ``index``. Thesis §5.
        """
        self.commit = max(self.commit, index)
        self.applied = max(self.applied, index)
        self.applying = max(self.applying, index)
        self._applying_batches.clear()
        self._applying_bytes = 0

    def _bytes_before(self, index: Index) -> int:
        """Return the cumulative size of the entries that were cached before the entry at ``index``."""
        offset = index - self._tail_first
        return self._ends[offset - 1] if offset > 0 else self._dropped_bytes

    def _cache(self, entries: Sequence[Entry]) -> None:
        end = self._ends[-1] if self._ends else self._dropped_bytes
        ends = self._ends
        for entry in entries:
            end += len(entry.data) + ENTRY_OVERHEAD_BYTES
            ends.append(end)
        self._tail.extend(entries)

    def _evict(self) -> None:
        """Evict the oldest cached entries, because the cache exceeds its size limit.

        Entries are evicted in bulk, because deleting from the front of a list moves all other items. An entry
        stays cached until it is both durable and committed, since it could not be reloaded reliably before.
        """
        # Shrink the cache to at most 7/8 of its limit, but always retain the newest entry.
        keep_bytes = self._max_tail_bytes - self._max_tail_bytes // 8
        excess_count = bisect_left(self._ends, self._ends[-1] - keep_bytes) + 1
        evictable_count = min(self.durable, self.commit) + 1 - self._tail_first
        count = min(excess_count, evictable_count, len(self._tail) - 1)
        if count > 0:
            self._drop_cached(count)

    def _drop_cached(self, count: int) -> None:
        """Remove the oldest ``count`` entries from the cache, or all entries if it has fewer."""
        count = min(count, len(self._tail))
        if count:
            self._dropped_bytes = self._ends[count - 1]
            del self._tail[:count]
            del self._ends[:count]

        self._tail_first = Index(self._tail_first + count) if self._tail else Index(self.last + 1)


@dataclass(slots=True)
class _PendingWrite:
    """A log write that is not yet durable.

    ``last`` is the last log index that the write will make durable. It is lowered if the log is truncated
    before the write completes.
    """

    token: Token
    last: Index
    term: Term
    vote: NodeId


class WriteQueue:
    """A tracker that collects log changes into `WriteSet` objects and determines which entries are durable.

    Recording the last (index, term) of each write is not enough, because entries can be replaced and later
    restored. For example:

    - Write A has entries 5 and 6 of term 1.
    - Write B replaces them with entry 5 of term 2.
    - Write C replaces that with entries 5 and 6 of term 1 again.

    When A is durable, entry 6 appears to be durable. But a crash that preserves B and loses C loses entry 6.
    A truncation therefore lowers the last index of every write in flight (etcd-io/raft #8).
    """

    def __init__(self, state: HardState, log: RaftLog) -> None:
        self._log = log
        self._written = state
        self.durable_vote = (state.term, state.vote)
        """The newest term and vote that are known to be durable."""
        self._next_token = Token(1)
        self._next_index = Index(log.last + 1)
        """The first log index that is not yet part of a write."""
        self._truncate_from = Index(0)
        """The index from which the next write must delete stored entries, or 0 if it deletes none."""
        self._issued: deque[_PendingWrite] = deque()

    @property
    def oldest_pending(self) -> Token:
        """The oldest write that is not yet durable, or 0 if there is none."""
        return self._issued[0].token if self._issued else Token(0)

    def truncated(self, truncate_from: Index) -> None:
        """Record that the entries at or above ``truncate_from`` were deleted from the log."""
        if truncate_from < self._next_index:
            # Some of the entries were already passed to the log store, so the next write must delete them.
            if not self._truncate_from or truncate_from < self._truncate_from:
                self._truncate_from = truncate_from
            self._next_index = truncate_from

        # No write in flight can make the deleted indexes durable. See the example in the class docstring.
        for issued in self._issued:
            issued.last = min(issued.last, Index(truncate_from - 1))

    def restarted(self, commit: Index) -> None:
        """Record that the whole log was durably replaced by a snapshot that ends at index ``commit``."""
        for issued in self._issued:
            issued.last = Index(0)
        self._truncate_from = Index(0)
        self._next_index = Index(self._log.last + 1)
        self._written = HardState(self._written.term, self._written.vote, commit)

    def has_changes(self, term: Term, vote: NodeId, *, commit_may_wait: bool) -> bool:
        """Return True if the log or the hard state has changed since the last call of `take`.

        Args:
            term: The replica's current term.
            vote: The replica's vote in that term.
            commit_may_wait: Whether to ignore a change of the commit index.
        """
        written = self._written
        if self._log.last >= self._next_index or self._truncate_from > 0:
            return True
        if term != written.term or vote != written.vote:
            return True
        return not commit_may_wait and self._log.commit != written.commit

    def take(self, term: Term, vote: NodeId, configs: ConfigHistory) -> WriteSet:
        """Return all changes since the last call as one atomic write.

        A write that changes only the commit index does not need a sync. Thesis §3.8.

        Args:
            term: The replica's current term.
            vote: The replica's vote in that term.
            configs: The membership history, from which the memberships of the new entries are taken.
        """
        log = self._log
        lo = self._next_index
        hi = Index(log.last + 1)
        entries = log.slice(lo, hi) if lo < hi else []
        if entries is None:
            raise InvariantViolation(f"unwritten entries must be in memory next_index={lo}")

        written = self._written
        has_new_term_or_vote = term != written.term or vote != written.vote
        hard_state: HardState | None = None
        if has_new_term_or_vote or log.commit != written.commit:
            hard_state = HardState(term, vote, log.commit)
            self._written = hard_state

        token = self._next_token
        must_sync = lo < hi or has_new_term_or_vote or self._truncate_from > 0
        write = WriteSet(token, hard_state, self._truncate_from, entries, configs.since(lo), must_sync)

        # Track the write until it is durable, and start collecting the next one.
        last = log.last if entries else _NO_INDEX
        self._issued.append(_PendingWrite(token, last, term, vote))
        self._next_token = Token(token + 1)
        self._next_index = hi
        self._truncate_from = _NO_INDEX
        return write

    def persisted(self, token: Token) -> Index:
        """Record that the write ``token`` and all earlier writes are durable. Thesis §10.2.1.

        Returns:
            The highest log index that these writes made durable, or 0 if there is none.
        """
        require(token < self._next_token, "only an issued write can become durable", token=token)

        issued = self._issued
        last = _NO_INDEX
        while issued and issued[0].token <= token:
            write = issued.popleft()
            last = max(last, write.last)
            self.durable_vote = (write.term, write.vote)
        return last
