"""Writes the logs of all shards with one batch and one fsync.

Raft messages that depend on a write are sent only after the write is durable.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Final, Protocol

import structlog

from raftcore.core.errors import DiskFull, Stalled, StorageError
from raftcore.core.messages import Message
from raftcore.core.ready import WriteSet
from raftcore.core.types import NodeId, ShardId
from raftcore.host.jobs import JobGuard, await_shared
from raftcore.host.runner import ReplicaRunner
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.watermark import Watermarks
from raftcore.storage.watermark_file import WatermarkFile

log = structlog.get_logger()

_MAX_SYNC_SAMPLES: Final = 10_000
_WATERMARK_SYNC_INTERVAL_S: Final = 1.0


@dataclass(slots=True)
class _Batch:
    """One write batch: each replica's changes, and the messages to send once they are durable."""

    parts: list[tuple[ReplicaRunner, WriteSet | None, list[Message]]] = field(default_factory=list)
    writes: list[tuple[ShardId, NodeId, WriteSet]] = field(default_factory=list)
    must_sync: bool = False
    waiter: asyncio.Future[None] | None = None


class LogListener(Protocol):
    """Receives the results of a `LogWriter` on the event loop."""

    def on_durable(self, runner: ReplicaRunner, write: WriteSet | None, messages: list[Message]) -> None:
        """Called when a replica's log write and all earlier writes have become durable.

        ``messages`` were waiting for this write, and may now be sent.
        """

    def on_log_advanced(self) -> None:
        """Called when the log may accept more writes, for example after an fsync has finished."""

    def on_log_failed(self, error: BaseException) -> None:
        """Handle a fatal storage error. This method is called at most once."""


class LogWriter:
    """Writes the log changes of all shards in shared batches, and syncs them in a dedicated thread.

    Batches are also written while an fsync runs, and the next fsync covers all of them (group commit).
    Batches that need no fsync complete in order with the others.

    Args:
        store: The log store of all shards.
        watermark_file: Records how much of each log is synced.
        listener: Is notified of durable writes and of failures.
        retry_s: The delay before a write that the store rejected is retried.
        name: The name of the sync thread.
    """

    def __init__(
        self,
        store: RocksLogStore,
        watermark_file: WatermarkFile,
        listener: LogListener,
        *,
        retry_s: float,
        name: str,
    ) -> None:
        self._store = store
        self._recorder = WatermarkRecorder(watermark_file)
        self._syncing_watermarks: Watermarks | None = None
        """How far each log had been written when the fsync in progress was requested."""
        self._listener = listener
        self._retry_s = retry_s
        self._flusher = Flusher(store.sync, self._synced, name)
        self._gathered = _Batch()
        self.has_gathered = False
        """Whether changes have been added that are not yet written to the store."""
        self._batches: deque[_Batch] = deque()
        """The batches that are written to the store but not yet complete, oldest first."""
        self._syncing = 0
        """How many of the oldest batches the fsync in progress covers, or 0 if none is in progress."""
        self._retry: asyncio.TimerHandle | None = None
        self._is_stalled = False
        self._is_paused = False
        self.is_disk_full = False
        """Whether pending writes are stalled because the disk is full."""
        self._failure: StorageError | None = None

    def start(self) -> None:
        self._flusher.start()

    async def stop(self) -> None:
        """Wait for the fsync in progress and stop the writer. Pending calls of `durable` then fail."""
        if self._retry is not None:
            self._retry.cancel()
        await self._flusher.stop()
        await self._recorder.stop()
        self._fail_waiters(StorageError("the log is closed"))

    async def durable(self) -> None:
        """Wait until everything that has been written to the store so far is durable.

        Raises:
            StorageError: If a sync failed, or the writer was stopped.
        """
        if self._failure is not None:
            raise self._failure

        # An empty batch completes after all earlier ones.
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._batches.append(_Batch(must_sync=True, waiter=waiter))
        self._advance()
        await waiter

    def record_recovered(self) -> None:
        """Mark all entries of a newly opened log store as synced, so that their loss can be detected later.

        Opening the store syncs it. Replicas then acknowledge the recovered entries without another sync, so
        the synced position must be recorded now.
        """
        self._recorder.record(self._store.watermarks())

    def has_unwritten(self, runner: ReplicaRunner) -> bool:
        """Return True if ``runner`` has queued log changes that are not yet written to the store."""
        return any(each is runner for each, _, _ in self._gathered.parts)

    def add(self, runner: ReplicaRunner, write: WriteSet | None, after_persist: list[Message]) -> None:
        """Add one replica's changes to the next batch, with the messages to send once they are durable."""
        gathered = self._gathered
        self.has_gathered = True
        gathered.parts.append((runner, write, after_persist))
        if write is not None:
            gathered.writes.append((runner.shard, runner.node, write))
            gathered.must_sync |= write.must_sync

    def hold(self, *, held: bool) -> None:
        """Pause or resume log writes. During a pause, new entries and any changes after them stay queued."""
        if held != self._is_paused:
            self._is_paused = held
            log.info("log_write_paused" if held else "log_resumed")
            self._listener.on_log_advanced()

    def write(self) -> None:
        """Write the changes from `add` to the store as one batch, and start a sync if one is needed.

        If the store is stalled, the batch is retained and retried soon, together with later changes.

        Raises:
            StorageError: If the write fails. The process must stop.
        """
        gathered = self._gathered
        if not gathered.parts:
            return
        # A pause blocks only batches with entries, so that a vote alone can still be written.
        if self._is_paused and any(write.entries for _, _, write in gathered.writes):
            return

        try:
            if gathered.writes:
                self._store.write(gathered.writes)
        except Stalled as error:
            self._postpone(error)
            return

        self.is_disk_full = False
        if self._is_stalled:
            self._is_stalled = False
            log.info("log_write_resumed")

        self._gathered = _Batch()
        self.has_gathered = False
        self._batches.append(gathered)
        self._advance()

    def _postpone(self, error: Stalled) -> None:
        self.is_disk_full = isinstance(error, DiskFull)
        if not self._is_stalled:
            self._is_stalled = True
            log.warning("log_write_stalled", error=str(error))
        if self._retry is None:
            self._retry = asyncio.get_running_loop().call_later(self._retry_s, self._retry_write)

    def _retry_write(self) -> None:
        self._retry = None
        if self._failure is not None:
            return

        try:
            self._store.resume_writes()
        except Stalled as error:
            self._postpone(error)
            return
        except Exception as failure:
            self._listener.on_log_failed(failure)
            return

        self.is_disk_full = False
        self._advance()
        self._listener.on_log_advanced()

    def take_syncs_s(self) -> tuple[float, ...]:
        """Return the duration in seconds of each sync that has finished since the previous call."""
        durations_s = self._flusher.durations_s
        return tuple(durations_s.popleft() for _ in range(len(durations_s)))

    def _advance(self) -> None:
        """Complete the pending write batches that are ready, and request one fsync for the rest.

        Batches complete in order. A batch is ready if it needs no fsync and all earlier batches are complete.
        """
        if self._syncing:
            return

        batches = self._batches
        while batches and not batches[0].must_sync:
            self._finish(batches.popleft())
        if not batches:
            return

        # Read the positions before the fsync starts, because it may not cover later writes.
        try:
            self._syncing_watermarks = self._store.watermarks()
        except Stalled as error:
            self._postpone(error)
            return
        self._syncing = len(batches)
        self._flusher.request()

    def _synced(self, error: BaseException | None) -> None:
        """Handle the result of an fsync on the event loop.

        If ``error`` is None, everything that was written before the fsync was requested is durable. Otherwise
        it is unknown which of these writes reached the disk.
        """
        if isinstance(error, DiskFull):
            # The earlier batches stay written, and wait until the store has recovered.
            self._syncing = 0
            self._postpone(error)
            return
        if error is not None:
            self._listener.on_log_failed(error)
            self._fail_waiters(StorageError(f"the log could not be synced: {error}"))
            return

        try:
            assert self._syncing_watermarks is not None
            self._recorder.record(self._syncing_watermarks)

            synced_count = self._syncing
            self._syncing = 0
            for _ in range(synced_count):
                self._finish(self._batches.popleft())

            # The remaining batches were written during the fsync.
            if self._batches:
                self._advance()
        except Exception as failure:
            self._listener.on_log_failed(failure)
            return

        self._listener.on_log_advanced()

    def _fail_waiters(self, failure: StorageError) -> None:
        if self._failure is None:
            self._failure = failure
        for batch in self._batches:
            if batch.waiter is not None and not batch.waiter.done():
                batch.waiter.set_exception(failure)

    def _finish(self, batch: _Batch) -> None:
        if batch.waiter is not None and not batch.waiter.done():
            batch.waiter.set_result(None)
        for runner, write, messages in batch.parts:
            if not runner.stopped:
                self._listener.on_durable(runner, write, messages)


class WatermarkRecorder:
    """A writer for the file that records how much of each log is synced.

    At startup, the host compares the logs with this file to detect lost writes.

    The file is written immediately, and synced in the background at most once a second. A failure is logged
    and does not stop the host, because an outdated file only means that some losses could go undetected.
    """

    def __init__(self, file: WatermarkFile) -> None:
        self._file = file
        self._is_dirty = False
        self._is_failing = False
        self._stopping = asyncio.Event()
        self._guard = JobGuard("watermark sync")
        self._syncing: asyncio.Task[None] | None = None

    def record(self, watermarks: Watermarks) -> None:
        """Record the position up to which the log is synced."""
        if self._stopping.is_set():
            return

        try:
            self._file.write(watermarks)
        except OSError as error:
            self._report(error)
            return

        self._is_dirty = True
        if self._syncing is None:
            self._syncing = asyncio.create_task(self._sync_while_dirty(), name="watermark sync")

    async def stop(self) -> None:
        """Sync and close the file."""
        self._stopping.set()
        if self._syncing is not None:
            await await_shared(self._syncing)
        self._file.close()

    async def _sync_while_dirty(self) -> None:
        while self._is_dirty:
            self._is_dirty = False
            try:
                await asyncio.to_thread(self._file.sync)
                self._is_failing = False
            except OSError as error:
                self._report(error)
            except Exception as error:
                self._guard.report(error)

            # Pause before the next sync, unless the host is stopping.
            with suppress(TimeoutError):
                async with asyncio.timeout(_WATERMARK_SYNC_INTERVAL_S):
                    await self._stopping.wait()
        self._syncing = None

    def _report(self, error: OSError) -> None:
        if not self._is_failing:
            self._is_failing = True
            log.warning("log_watermark_write_failed", path=str(self._file.path), error=str(error))


class Flusher:
    """A dedicated thread that runs fsync, so that the event loop never blocks on it.

    It calls ``sync`` once per `request`, and then calls ``done`` on the event loop. A sync covers everything
    that was written before its request.

    After a failure it never syncs again, because the kernel may have dropped the dirty pages and a second
    fsync would report success (PostgreSQL's "fsyncgate", 2018). The exception is `DiskFull`. The thread then
    waits for the next request, which comes after the data has been written again.
    """

    def __init__(
        self, sync: Callable[[], None], done: Callable[[BaseException | None], None], name: str
    ) -> None:
        self._sync = sync
        self._done = done
        self._requests: SimpleQueue[bool] = SimpleQueue()
        """Each True requests one sync, and False stops the thread."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._loop: asyncio.AbstractEventLoop
        self.durations_s: deque[float] = deque(maxlen=_MAX_SYNC_SAMPLES)
        """The durations of recent syncs, in seconds. The code that collects the metrics empties this
        queue.
        """

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread.start()

    def request(self) -> None:
        """Request one sync. ``done`` is then called on the event loop with None or with the exception."""
        self._requests.put(True)

    async def stop(self) -> None:
        """Wait for the sync in progress, and stop the thread."""
        self._requests.put(False)
        if self._thread.is_alive():
            await asyncio.to_thread(self._thread.join)

    def _run(self) -> None:
        while self._requests.get():
            started_s = time.perf_counter()
            error: BaseException | None = None
            try:
                self._sync()
            except BaseException as failure:
                error = failure
            self.durations_s.append(time.perf_counter() - started_s)

            try:
                self._loop.call_soon_threadsafe(self._done, error)
            except RuntimeError:
                return  # The event loop is closed, so the result is no longer needed.
            if error is not None and not isinstance(error, DiskFull):
                return
