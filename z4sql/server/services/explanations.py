"""Explains a task for ``GET /v1/explain``, ``z4t task explain`` and SQL."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby
from operator import itemgetter
from typing import Final

from z4sql.access.users import Grant
from z4sql.model import ConnectedConsumer, Namespace, Task
from z4sql.server.diagnostics.explanation import Explanation, explain
from z4sql.server.diagnostics.history import explain_missing
from z4sql.server.diagnostics.states import Situation
from z4sql.server.diagnostics.wording import to_line
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.messages import namespace_message
from z4sql.server.rpc.methods import LocalCall, require_open
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.evidence import EvidenceReader
from z4sql.server.services.live_tables import LiveRows, LiveTables
from z4sql.server.services.task_history import NamespaceHistory, TaskHistory
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.keys import encode_suffix, parse_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, MIN_DELIVER_AT_US
from z4sql.times import to_datetime

_CATCH_UP_TIMEOUT_S: Final = 2.0
_SLICE_S: Final = 0.004
"""How long explanations may hold the GIL. On a busy peer, regaining it costs more than an explanation."""

_Explained = tuple[Task | None, Explanation]


class Explainer:
    """Explains the state and the history of tasks."""

    def __init__(self, context: ServiceContext, live: LiveTables) -> None:
        self._host = context.host
        self._state = context.state
        self._clock = context.clock
        self._forwarding = context.forwarding
        self._live = live
        self._thread = asyncio.Lock()
        """Admits one thread at a time, because each competes with the event loop for the GIL."""

    async def list_rows(self, tasks: Sequence[tuple[str, str]], grant: Grant, read_index: int) -> LiveRows:
        """Return the rows of ``task_explanations`` for pairs of a namespace and a task ID.

        Args:
            tasks: The tasks to explain.
            grant: The namespaces whose tasks the rows may cite.
            read_index: The log index at which the caller has read the tasks. The rows are at least as recent.
                If it is 0, they reflect all acknowledged writes.

        Raises:
            CallError: If this peer has no task data.
            RaftError: If a snapshot is replacing the data.
        """
        ordered = sorted(tasks)
        explained = await self.explain(ordered, grant, read_index)

        rows = []
        for (namespace, task_id), (task, explanation) in zip(ordered, explained, strict=True):
            shared = {"namespace": namespace, "task_id": task_id, "state": task.state if task else None}
            texts = [text for text in (*explanation.lines, explanation.remedy) if text]
            for number, text in enumerate(texts, start=1):
                rows.append({**shared, "line": number, "explanation": text})

        return LiveRows(rows)

    async def _catch_up(self, read_index: int) -> bool:
        """Wait until this peer is recent enough for `list_rows`. Return False if it cannot reach a leader."""
        has_applied = 0 < read_index <= self._state.applied_index()
        if has_applied and self._host.contact_gap_us() == 0 and not self._host.stall:
            return True

        try:
            await self._forwarding.catch_up(LocalCall((), _CATCH_UP_TIMEOUT_S))
        except CallError:
            return False
        return True

    async def explain(
        self, tasks: Sequence[tuple[str, str]], grant: Grant, read_index: int = 0
    ) -> list[_Explained]:
        """Return each task, or None if it does not exist, and its explanation. See `list_rows`."""
        consumers: LiveRows | None = None
        if await self._catch_up(read_index):
            namespaces = list(dict.fromkeys(namespace for namespace, _ in tasks))
            consumers = await self._live.rows("consumers", namespaces)

        async with self._thread:
            # The thread needs a copy, because the leases change while it runs.
            machine = self._state.machine
            leases = machine.tables.lease_batches.by_token.copy() if machine else {}
            source = EvidenceReader(require_open(self._state.reader()), leases, grant, self._clock.wall_us())

            # The iterator is lazy, so the work happens in `_take_slice`.
            pending = chain.from_iterable(
                _explain_all(source, namespace, [task_id for _, task_id in pairs], consumers)
                for namespace, pairs in groupby(tasks, itemgetter(0))
            )
            explained: list[_Explained] = []
            while len(explained) < len(tasks):
                explained += await asyncio.to_thread(_take_slice, pending)

        if consumers is not None:
            return explained

        # The leader was not reached, either to catch up or to list the consumers.
        warned: list[_Explained] = []
        for task, explanation in explained:
            is_scheduled = task is not None and task.state == "scheduled"
            warned.append((task, explanation.warn_of_missing_leader(is_cause=is_scheduled)))
        return warned


def _take_slice(pending: Iterator[_Explained]) -> list[_Explained]:
    """Compute the next explanations for about `_SLICE_S` seconds of CPU time."""
    explained = []
    until_s = time.thread_time() + _SLICE_S
    for one in pending:
        explained.append(one)
        if time.thread_time() >= until_s:
            break
    return explained


def _explain_all(
    source: EvidenceReader, name: str, task_ids: Sequence[str], connected: LiveRows | None
) -> Iterator[_Explained]:
    """Explain tasks of one namespace. This function blocks, so run it in a thread."""
    suffixes = set()
    for task_id in task_ids:
        with suppress(InvalidTask):
            suffixes.add(encode_suffix(*parse_id(task_id)))

    try:
        namespace = _read_namespace(source, name)
    except InvalidTask as problem:
        for _ in task_ids:
            yield None, Explanation([to_line(f"The namespace {problem.problem}.")])
        return

    changes = NamespaceHistory(source.reader, source.clock, name, suffixes)
    consumers = _list_consumers(connected, name)

    for task_id in task_ids:
        try:
            due_us, sequence = parse_id(task_id)
        except InvalidTask as problem:
            yield None, Explanation([to_line(f"This is not the ID of a z4 task: an ID {problem.problem}.")])
            continue

        history = TaskHistory(changes, encode_suffix(due_us, sequence))
        task = source.read(name, task_id)
        if task is None:
            # An ID can encode a time outside the range of delivery times.
            due_at = to_datetime(min(max(due_us, MIN_DELIVER_AT_US), MAX_DELIVER_AT_US))
            lines = explain_missing(task_id.upper(), due_at, namespace, history, source.now)
            yield None, Explanation(lines)
        else:
            situation = Situation(task, namespace, source.now, history, consumers, source.collect(task))
            yield task, explain(situation)


def _list_consumers(connected: LiveRows | None, namespace: str) -> list[ConnectedConsumer] | None:
    """Return the consumers of a namespace, or None if the rows are unavailable or incomplete."""
    if connected is None or connected.is_truncated:
        return None

    return [
        ConnectedConsumer(row["name"], row["leases"], row["credit"], row["draining"])
        for row in connected.rows
        if row["namespace"] == namespace
    ]


def _read_namespace(source: EvidenceReader, name: str) -> Namespace | None:
    settings = source.reader.settings(name)
    if settings is None:
        return None

    message = namespace_message(name, settings, source.clock)
    archive = source.reader.archive(name)
    message.archive = archive.location if archive else ""
    return Namespace._from_message(message)
