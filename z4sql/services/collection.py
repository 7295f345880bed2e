"""The Collection service: creating tasks, one by one, in streams and in batches; reading and changing them.

How creates get to the log is `z4sql.services.creator`'s business.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final, NamedTuple, TypeVar, assert_never

import grpc
from grpc import StatusCode

from h2rpc.read_scheduler import call_task
from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import (
    MALFORMED,
    OUTCOME_UNKNOWN,
    CallError,
    busy,
    invalid,
    no_leader,
    no_namespace,
    quota_exceeded,
    reused,
    undecided,
    unique_key_held,
)
from z4sql.rpc.forwarding import TIMEOUT_S, Forwarding, is_forwarded, time_left
from z4sql.rpc.messages import instant_us, parse, task_message
from z4sql.rpc.methods import Answer, CallHeaders, Context, Methods, opened, refuse_pattern
from z4sql.rpc.request_memory import Holder, RequestMemory
from z4sql.services.creator import Creator, ForLeader, Made, created_task, refused_result, task_field
from z4sql.tasks.commands import CommandBuilder, LifeCommands
from z4sql.tasks.errors import InvalidTask, QuotaExceeded
from z4sql.tasks.keys import SUFFIX_BYTES, format_id, unpack_place
from z4sql.tasks.lifecycle import (
    ALLOWED_STATES,
    CHANGE_OF_RANGE,
    RANGE_LIMIT_MAX,
    ChangeKind,
    ChangeProblem,
    RangeChange,
    RangeKind,
    TaskChange,
    change_outcome,
    range_outcome,
)
from z4sql.tasks.model import (
    DELIVER_AT_MAX_US,
    DELIVER_AT_MIN_US,
    REQUEST_ID_BYTES_MAX,
    Task,
    id_place,
    out_of_range,
    range_places,
)
from z4sql.tasks.namespaces import NamespaceSettings
from z4sql.tasks.reader import TaskReader
from z4sql.tasks.record import FINISHED, STATE_NAMES, State
from z4sql.times import format_instant

T = TypeVar("T")

STREAMS_WINDOW: Final = 768
"""Items that may be under way at once, shared by all streams; then senders are held back.

Whoever creates beside streams that flood waits for all of theirs.
"""
STREAM_SHARE: Final = 4
"""What a stream may have under way however many there are, and however large its items."""
_STREAM_BYTES: Final = 4 << 20
"""Of items for whose answers one stream waits: an answer has the payload, too.

More only in its `STREAM_SHARE`, while all together need little.
"""
CREATES_BYTES_MAX = 256 << 20
"""Of all batches and streamed tasks that are under way, and of answers that their clients have not taken."""
_STREAM_BATCHES: Final = 8
PAGE_SIZE: Final = 100
PAGE_SIZE_MAX: Final = 1_000
PAYLOADS_PER_PAGE_MAX: Final = 64
_NAMED_IN_ONE_GO: Final = 250
WAIT_MS_MAX: Final = 60_000
"""For a call that waits: proxies give up on longer ones."""
ANSWER_S: Final = 0.25
"""So much before a caller's deadline such a call is answered."""
_WAIT_S_MIN: Final = 0.01
_WAIT_S_MAX: Final = 1.0
_WAIT_SHARE: Final = 0.1
"""Of the time that was waited, until the next look."""
_LOOKS_A_SECOND: Final = 2_000
"""Of all calls that wait: each takes some 50 us."""
RANGE_TIMEOUT_S: Final = 600.0
"""How long a change of a range may take for a caller that sets no deadline."""
_LAST_WORDS_S: Final = 0.1
_UNREAD: Final = pb.CreateTaskRequest()
_STATES: Final = {name: State(number) for number, name in enumerate(STATE_NAMES)}
_RANGE_KINDS: Final = {kind.name.lower(): kind for kind in RangeKind}
_KINDS: Final = {kind.name.lower(): kind for kind in ChangeKind}


class StreamItems(NamedTuple):
    """What a stream of creates consists of; ``method`` counts them."""

    method: str
    request_of: Callable[[bytes], bytes] = lambda data: data
    """Makes an encoded CreateTaskRequest of an item."""
    error_of: Callable[[CallError], CallError] = lambda error: error
    """Names fields as the item does."""


class Collection:
    """Handlers of /z4.Collection; ``reader`` answers None while this peer holds no state."""

    def __init__(
        self,
        forwarding: Forwarding,
        creator: Creator,
        reader: Callable[[], TaskReader | None],
        on_created: Callable[[str, str, int], None],
        on_batch: Callable[[Mapping[str, int], Context], None],
        *,
        on_stream: Callable[[Context], Callable[[str], None]],
        clock_us: Callable[[], int],
    ) -> None:
        """``on_created`` is told method, namespace and count of the tasks that were created through here.

        ``on_batch``: of each batch, how many by their namespaces, and its call. ``on_stream`` gives what is
        told the namespace of each task that a stream creates. ``clock_us``: the cluster's.
        """
        self._clock_us = clock_us
        self._on_batch = on_batch
        self._on_stream = on_stream
        self._forwarding = forwarding
        self._creator = creator
        self._reader = reader
        self._on_created = on_created
        self._streamed = _Window(STREAMS_WINDOW)
        self._memory = RequestMemory(CREATES_BYTES_MAX)
        self._waiting = 0

    def register(self, methods: Methods) -> None:
        methods.unary_direct("/z4.Collection/CreateTask", self.create_task)
        methods.unary_direct("/z4.Collection/CreateTaskAsync", self.create_task)
        methods.stream("/z4.Collection/CreateTaskStream", self.create_task_stream)
        methods.stream("/z4.Collection/CreateTaskStreamAsync", self.create_task_stream)
        methods.unary("/z4.Collection/CreateTasks", self.create_tasks)
        methods.stream("/z4.Collection/CreateTasksStream", self.create_tasks_stream)
        methods.unary("/z4.Collection/GetTask", self.get_task)
        methods.unary("/z4.Collection/WaitTask", self.wait_task)

    def create_task(self, data: bytes, headers: CallHeaders, answer: Answer) -> None:
        self.create_one(data, headers, "CreateTask", answer)

    def create_one(self, data: bytes, headers: CallHeaders, method: str, answer: Answer) -> None:
        """Answer with the encoded CreateTaskResponse, in time; counted as ``method``. :raises CallError:"""
        request = parse(pb.CreateTaskRequest, data)
        is_over = False

        waiting: ForLeader | None = None

        def late() -> None:
            nonlocal is_over
            is_over = True
            answer(no_leader() if waiting is not None and waiting.withdraw() else undecided())

        def done(made: Made | CallError) -> None:
            nonlocal is_over
            if is_over:
                return
            is_over = True
            timer.cancel()
            if isinstance(made, CallError):
                answer(made)
                return
            self._on_created(method, request.namespace, 1)
            task = created_task(data, request, made.task_id, made.etag, clock_us=self._clock_us)
            created = task_field(task)
            if made.forwarded_to:
                created += pb.CreateTaskResponse(forwarded_to=made.forwarded_to).SerializeToString()
            answer(created)

        timer = asyncio.get_running_loop().call_later(time_left(headers), late)
        try:
            waiting = self._creator.create(data, request, done)
        except CallError:
            timer.cancel()
            raise

    async def create_task_stream(self, context: Context) -> None:
        await self.create_stream(context, StreamItems("CreateTaskStream"))

    async def create_stream(self, context: Context, items: StreamItems) -> None:
        """Items are answered in order while later ones are under way; a bad item does not end the stream."""
        tell = self._on_stream(context)

        def created(namespace: str) -> None:
            self._on_created(items.method, namespace, 1)
            tell(namespace)

        async with self._answers(self._streamed) as answers:
            await answers.write(context, self._read_items(context, answers, items, created))

    @asynccontextmanager
    async def _answers(self, window: _Window) -> AsyncIterator[_Answers]:
        """Of a stream. :raises CallError: it took none for longer than all others, who need its memory."""
        with self._memory.holder() as holder:
            async with holder.yielding(_gave_way()):
                yield _Answers(window, holder)

    async def _read_items(
        self, context: Context, answers: _Answers, items: StreamItems, created: Callable[[str], None]
    ) -> None:
        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                slot = await answers.open(len(data))
                self._start_item(data, answers, slot, items, created)
        finally:
            answers.finish()

    def _start_item(
        self,
        data: bytes,
        answers: _Answers,
        slot: _Slot,
        items: StreamItems,
        created: Callable[[str], None],
    ) -> None:
        request = _UNREAD

        def done(made: Made | CallError) -> None:
            if isinstance(made, CallError):
                made = items.error_of(made)
                answer = pb.TaskStreamResponse(
                    status=made.code.value[0],
                    message=made.message,
                    request_id=request.request_id[:REQUEST_ID_BYTES_MAX],
                    reason=made.reason,
                    field=made.field,
                ).SerializeToString()
            else:
                created(request.namespace)
                task = created_task(data, request, made.task_id, made.etag, clock_us=self._clock_us)
                answer = task_field(task)
                if made.forwarded_to or request.request_id:
                    answer += pb.TaskStreamResponse(
                        forwarded_to=made.forwarded_to, request_id=request.request_id
                    ).SerializeToString()
            answers.fill(slot, answer)

        try:
            data = items.request_of(data)
            request = parse(pb.CreateTaskRequest, data)
            self._creator.create(data, request, done, pipelined=True)
        except CallError as error:
            done(error)

    async def create_tasks(self, data: bytes, context: Context) -> bytes:
        with self._memory.holder() as holder:
            async with holder.yielding(busy()):  # not once it has begun
                holder.hold(len(data))
            if is_forwarded(context):
                return await _within(call_task(self._creator.lead_batch(data)), context)
            timeout_s = time_left(context)
            answer = await _within(call_task(self._creator.create_batch(data, timeout_s)), context)
        self._count("CreateTasks", answer.counts, context)
        return answer.data

    async def create_tasks_stream(self, context: Context) -> None:
        """Batches, answered in order, several under way."""
        batches: set[asyncio.Task[None]] = set()
        async with self._answers(_Window(_STREAM_BATCHES)) as answers:
            try:
                await answers.write(context, self._read_batches(context, answers, batches))
            finally:
                for batch in batches:
                    batch.cancel()

    async def _read_batches(
        self, context: Context, answers: _Answers, batches: set[asyncio.Task[None]]
    ) -> None:
        """``batches``: those under way. What ends the reading does not end them: they are answered."""

        def ended(batch: asyncio.Task[None]) -> None:
            batches.discard(batch)
            if not batch.cancelled() and (error := batch.exception()) is not None:
                answers.fail(error)

        try:
            while (data := await context.read()) is not grpc.aio.EOF:
                assert isinstance(data, bytes)
                batch = call_task(self._run_batch(data, answers, await answers.open(len(data)), context))
                batches.add(batch)
                batch.add_done_callback(ended)
        finally:
            answers.finish()

    async def _run_batch(self, data: bytes, answers: _Answers, slot: _Slot, context: Context) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                response, counts = await self._creator.create_batch(data, TIMEOUT_S)
            self._count("CreateTasksStream", counts, context)
        except TimeoutError:
            response = _refused_batch(data, undecided())
        except CallError as error:
            response = _refused_batch(data, error)
        answers.fill(slot, response)

    def _count(self, method: str, counts: Mapping[str, int], context: Context) -> None:
        self._on_batch(counts, context)
        for namespace, count in counts.items():
            self._on_created(method, namespace, count)

    async def get_task(self, data: bytes, context: Context) -> bytes:
        request = parse(pb.GetTaskRequest, data)
        return task_message(await self.find(request, context)).SerializeToString()

    async def find(self, request: pb.GetTaskRequest, context: CallHeaders) -> Task:
        """The task that ``request`` names. :raises CallError: as `Forwarding.find`, and `read_task`."""

        def read() -> Task:
            return read_task(opened(self._reader()), request, self._clock_us())

        if not request.linearizable:
            return await self._forwarding.find(read, context)
        await self._forwarding.catch_up(context)
        return read()

    async def wait_task(self, data: bytes, context: Context) -> bytes:
        """Looks at the state that is applied here, less often the longer it takes."""
        request = parse(pb.WaitTaskRequest, data)
        if request.wait_ms > WAIT_MS_MAX:
            raise invalid("wait_ms", f"must not exceed {WAIT_MS_MAX}: call again")
        left_s = context.time_remaining()
        wait_s = (request.wait_ms or WAIT_MS_MAX) / 1000
        if left_s is not None:
            wait_s = min(wait_s, left_s - ANSWER_S)
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        wanted = pb.GetTaskRequest(namespace=request.namespace, task_id=request.task_id).SerializeToString()
        answer = await self.get_task(wanted, context)
        if pb.Task.FromString(answer).HasField("finished_at"):
            return answer
        self._waiting += 1
        try:
            while (waited_s := loop.time() - begun_s) < wait_s:
                await asyncio.sleep(min(pause_s(waited_s, self._waiting), wait_s - waited_s))
                task = opened(self._reader()).get(request.namespace, request.task_id, with_payload=False)
                if task is None or task.state in FINISHED:
                    break
        finally:
            self._waiting -= 1
        return await self.get_task(wanted, context)


def pause_s(waited_s: float, waiting: int) -> float:
    """How long a call that waits for a task's end sleeps until it looks again; ``waiting``: such calls."""
    return max(min(max(waited_s * _WAIT_SHARE, _WAIT_S_MIN), _WAIT_S_MAX), waiting / _LOOKS_A_SECOND)


def read_task(reader: TaskReader, request: pb.GetTaskRequest, clock_us: int) -> Task:
    """``clock_us``: what the cluster's clock shows. :raises CallError: there is no such task, nor can be."""
    try:
        task = reader.get(request.namespace, request.task_id)
    except InvalidTask as error:
        raise CallError(
            StatusCode.INVALID_ARGUMENT, str(error), reason="INVALID_FIELD", field=error.field
        ) from None
    if task is None:
        raise CallError(
            StatusCode.NOT_FOUND,
            f"task not found: {request.task_id} in namespace {request.namespace!r}",
            reason="TASK_NOT_FOUND",
        )
    if task.state is not State.SCHEDULED:
        return task
    return replace(task, held_up_by=_held_up_by(reader, task, clock_us - reader.clock().offset_us))


def _held_up_by(reader: TaskReader, task: Task, now_us: int) -> str:
    """What keeps a task from starting once it is due, in words; empty when nothing does.

    ``now_us``: the count. A rate is in the way only until the next start is allowed.
    """
    settings = reader.settings(task.namespace) or NamespaceSettings()
    if (lane := reader.lane_of(task)) is not None:
        named = f"{'group' if lane.is_group else 'limit key'} {lane.text!r}"
        if lane.is_group and lane.running:
            return f"another task of its {named} runs, and they run one after another"
        if lane.is_group and not lane.begins_with(task.place):
            first = reader.task_at(task.place[:-SUFFIX_BYTES] + lane.heads[0].suffix, with_payload=False)
            if first is not None and first.next_attempt_at_us is not None:
                at = format_instant(datetime.fromtimestamp(first.next_attempt_at_us / 1e6, UTC))
                return f"in its {named} the task {first.id} goes first, which is due at {at}"
        limits = lane.limits(settings)
        if not limits.running_max:
            return f"no task under its {named} may run"
        if limits.running_max <= lane.running:
            return f"{lane.running} tasks under its {named} run, and the limit is {limits.running_max}"
        if limits.next_start_us(lane.next_start_us, now_us) > now_us:
            return f"under its {named} at most {limits.starts_per_second:g} tasks start a second"
    running = reader.counts(task.namespace)[State.LEASED]
    if settings.running_max == 0:
        return "no task of its namespace may run"
    if settings.running_max is not None and running >= settings.running_max:
        return f"{running} tasks of its namespace run, and the limit is {settings.running_max}"
    whole = reader.lane(task.namespace)
    limits = whole.limits(settings)
    if limits.next_start_us(whole.next_start_us, now_us) > now_us:
        return f"of its namespace at most {limits.starts_per_second:g} tasks start a second"
    return ""


def _refused_batch(data: bytes, error: CallError) -> bytes:
    """The answer in which every task has the error of its batch."""
    count = 0 if error.reason == MALFORMED else len(pb.CreateTasksRequest.FromString(data).tasks)
    return pb.CreateTasksResponse(results=[refused_result(error)] * count).SerializeToString()


def _gave_way() -> CallError:
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        "others need the memory of this stream, whose client took no answer for longer than theirs; what has "
        "none yet may have been created: retry it with the same request_id",
        reason=OUTCOME_UNKNOWN,
    )


class _Slot:
    """The place of one answer in its stream."""

    __slots__ = ("answer", "size")

    def __init__(self, size: int) -> None:
        self.answer: bytes | None = None
        self.size = size


class _Window:
    """How many items may be under way at once, in equal parts for the streams that have any."""

    __slots__ = ("items", "size", "streams")

    def __init__(self, size: int) -> None:
        self.size = size
        self.items = self.streams = 0


class _Answers:
    """Answers of a stream, given in the order of the requests."""

    def __init__(self, window: _Window, holder: Holder) -> None:
        """``window`` may be shared with other streams; ``holder`` is this one's."""
        self._holder = holder
        self._slots: deque[_Slot] = deque()
        self._bytes = 0
        """Of the items that have a slot."""
        self._window = window
        self._under_way = 0
        self._room = asyncio.Event()
        self._changed = asyncio.Event()
        self._finished = False
        self._failure: BaseException | None = None

    async def open(self, size: int) -> _Slot:
        """A place for the answer to one more item, of ``size`` bytes, once there is room."""
        self._holder.hold(size)
        # Most of the time there is, and waiting for what is there costs as much as parsing the item.
        while not self._has_room(size):
            self._room.clear()
            await self._room.wait()
        window = self._window
        window.items += 1
        window.streams += not self._under_way
        self._under_way += 1
        slot = _Slot(size)
        self._slots.append(slot)
        self._bytes += size
        return slot

    def _has_room(self, size: int) -> bool:
        count, window = len(self._slots), self._window
        has_little = self._bytes + size <= _STREAM_BYTES
        if count < STREAM_SHARE:
            return has_little or not count or not self._holder.memory.is_crowded
        return has_little and window.items < window.size and count * window.streams < window.size

    def fill(self, slot: _Slot, answer: bytes) -> None:
        slot.answer = answer
        more_bytes = len(answer) - slot.size
        slot.size += more_bytes
        self._bytes += more_bytes
        self._holder.hold(more_bytes)
        self._window.items -= 1
        self._under_way -= 1
        self._window.streams -= not self._under_way
        if self._slots and self._slots[0] is slot:
            self._changed.set()

    def finish(self) -> None:
        """No further requests come."""
        self._finished = True
        self._changed.set()

    def fail(self, error: BaseException) -> None:
        """An answer will never come."""
        self._failure = error
        self._changed.set()

    async def write(self, context: Context, reading: Awaitable[None]) -> None:
        """Write them as the client takes them, while ``reading`` opens more. Raises what `fail` was told."""
        reader = call_task(reading)
        try:
            while True:
                if self._failure is not None:
                    raise self._failure
                answer = self._slots[0].answer if self._slots else None
                if answer is not None:
                    size = self._slots.popleft().size
                    self._bytes -= size
                    self._room.set()
                    await context.write(answer)
                    self._holder.hold(-size)
                    self._holder.goes_on()
                elif self._slots or not self._finished:
                    self._changed.clear()
                    await self._changed.wait()
                else:
                    break
            await reader
        finally:
            reader.cancel()


async def _within(future: asyncio.Future[T], context: Context) -> T:
    """Wait for ``future`` until the caller's deadline, or ours when the caller has none.

    And a moment longer: it knows whether anything was done.
    """
    try:
        return await asyncio.wait_for(future, time_left(context) + _LAST_WORDS_S)
    except TimeoutError:
        raise undecided() from None


class TaskChanges:
    """Handlers of /z4.Collection/ListTasks, ChangeTask and ChangeTasks."""

    def __init__(
        self,
        forwarding: Forwarding,
        builder: CommandBuilder,
        reader: Callable[[], TaskReader | None],
        on_removed: Callable[[str, str, int], None],
        check_room: Callable[[], None] = lambda: None,
    ) -> None:
        """``on_removed`` is told method, namespace and count of the tasks that were forgotten.

        ``check_room`` is called before a task gets other content, and raises `CallError` when none may.
        """
        self._forwarding = forwarding
        self._builder = builder
        self._commands = LifeCommands(builder.stamp_us, builder.cluster_version)
        self._reader = reader
        self._on_removed = on_removed
        self._check_room = check_room

    def register(self, methods: Methods) -> None:
        methods.unary("/z4.Collection/ListTasks", self.list_tasks)
        methods.unary("/z4.Collection/ChangeTask", self.change_task)
        methods.unary("/z4.Collection/ChangeTasks", self.change_tasks)
        methods.unary("/z4.Admin/DeleteNamespace", self.delete_namespace)

    async def list_tasks(self, data: bytes, _context: Context) -> bytes:
        request = parse(pb.ListTasksRequest, data)
        from_us, to_us = time_range(request)
        if request.page_size > PAGE_SIZE_MAX:
            raise invalid("page_size", f"must not exceed {PAGE_SIZE_MAX}")
        limit = request.page_size or PAGE_SIZE
        refuse_pattern(self._open_reader(), request.namespace)
        try:
            page = self._open_reader().page(
                request.namespace,
                from_us,
                to_us,
                limit=min(limit, PAYLOADS_PER_PAGE_MAX) if request.with_payload else limit,
                after=request.page_token or None,
                states=states_of(request.states) or frozenset(State),
                with_payload=request.with_payload,
            )
        except InvalidTask as problem:
            field = "page_token" if problem.field == "task_id" else problem.field
            raise invalid(field, problem.problem) from None
        response = pb.ListTasksResponse(tasks=map(task_message, page.tasks), next_page_token=page.after or "")
        return response.SerializeToString()

    async def change_task(self, data: bytes, context: Context) -> bytes:
        request = parse(pb.ChangeTaskRequest, data)
        change = _change(request)
        passed = await self._forwarding.unary("/z4.Collection/ChangeTask", data, context)
        if passed is not None:
            answer, address = passed
            return answer + pb.ChangeTaskResponse(forwarded_to=address).SerializeToString()
        if change.kind is ChangeKind.UPDATE:
            self._check_room()
        before = self._open_reader().get(request.namespace, request.task_id)

        def make() -> bytes:
            try:
                return self._commands.change_task(change, request.request_id)
            except InvalidTask as problem:
                raise invalid(problem.field, problem.problem) from None

        try:
            changed = change_outcome(await self._forwarding.carry_out(make, time_left(context)))
        except QuotaExceeded as violation:
            raise quota_exceeded(violation) from None
        if changed.problem is ChangeProblem.UNIQUE_KEY_HELD and changed.place is not None:
            rival = format_id(*unpack_place(changed.place[-SUFFIX_BYTES:]))
            raise unique_key_held(rival, StatusCode.FAILED_PRECONDITION)
        if changed.problem is not None or changed.place is None:
            raise self._refusal(request, change.kind, changed.problem or ChangeProblem.NOT_FOUND)
        if change.kind is ChangeKind.REMOVE:
            self._on_removed("ChangeTask", request.namespace, 1)
            task = before
        else:
            task = self._open_reader().task_at(changed.place)
        response = pb.ChangeTaskResponse()
        if task is not None:
            response.task.CopyFrom(task_message(task))
        return response.SerializeToString()

    async def change_tasks(self, data: bytes, context: Context) -> bytes:
        request = parse(pb.ChangeTasksRequest, data)
        kind = _RANGE_KINDS.get(request.change)
        if kind is None:
            raise invalid("change", f"must be one of {', '.join(_RANGE_KINDS)}")
        allowed = ALLOWED_STATES[CHANGE_OF_RANGE[kind]]
        wanted = allowed & (states_of(request.states) or allowed)
        from_us, to_us = time_range(request)
        try:
            lo, hi = range_places(request.namespace, from_us, to_us)
            _check_named(request)
        except InvalidTask as problem:
            field = "task_ids" if problem.field == "task_id" else problem.field
            raise invalid(field, problem.problem) from None
        passed = await self._forwarding.unary("/z4.Collection/ChangeTasks", data, context, RANGE_TIMEOUT_S)
        if passed is not None:
            answer, address = passed
            return answer + pb.ChangeTasksResponse(forwarded_to=address).SerializeToString()
        refuse_pattern(self._open_reader(), request.namespace)
        if request.dry_run:
            if request.task_ids:
                count = sum([len(tasks) async for tasks in self._named(request, wanted)])
            else:
                count = await self._count(request.namespace, from_us, to_us, wanted)
            return pb.ChangeTasksResponse(changed=count).SerializeToString()
        count = 0
        if not wanted:
            return pb.ChangeTasksResponse().SerializeToString()
        if request.task_ids:
            steps = self._named_steps(request, kind, wanted, context)
        else:
            # What comes into the range while it is changed is changed, too; the caller's deadline ends it.
            steps = self._steps(lo, hi, kind, wanted, context)
        try:
            async for changed in steps:
                count += changed
        except CallError as error:
            raise _broken_off(error, count) if count else error from None
        finally:
            if kind is RangeKind.PURGE:
                self._on_removed("ChangeTasks", request.namespace, count)
        return pb.ChangeTasksResponse(changed=count).SerializeToString()

    async def delete_namespace(self, data: bytes, context: Context) -> bytes:
        """Purge it until nothing is left, and forget it then."""
        request = parse(pb.DeleteNamespaceRequest, data)
        passed = await self._forwarding.unary("/z4.Admin/DeleteNamespace", data, context, RANGE_TIMEOUT_S)
        if passed is not None:
            return passed.data

        def make() -> bytes:
            return self._builder.delete_namespace(request.namespace)

        try:
            make()
            lo, hi = range_places(request.namespace, DELIVER_AT_MIN_US, DELIVER_AT_MAX_US + 1)
        except InvalidTask as problem:
            raise invalid(problem.field, problem.problem) from None
        if self._open_reader().settings(request.namespace) is None:
            raise no_namespace(request.namespace)
        count = 0
        try:
            # The command deletes schedules first. Otherwise a backlog could add tasks faster than the purge.
            while (result := await self._forwarding.carry_out(make, time_left(context))) != b"\1":
                if result == b"\2":
                    continue
                async for changed in self._steps(lo, hi, RangeKind.PURGE, frozenset(State), context):
                    count += changed
        except CallError as error:
            raise _broken_off(error, count) if count else error from None
        finally:
            self._on_removed("DeleteNamespace", request.namespace, count)
        return pb.DeleteNamespaceResponse(tasks=count).SerializeToString()

    async def _steps(
        self, lo: bytes, hi: bytes, kind: RangeKind, states: frozenset[State], context: Context
    ) -> AsyncIterator[int]:
        """Change a range of places in bounded commands; how many tasks each of them changed."""
        place: bytes | None = lo
        while place is not None:
            step = RangeChange(place, hi, kind, states, RANGE_LIMIT_MAX)
            result = await self._forwarding.carry_out(
                lambda step=step: self._commands.change_tasks(step),  # type: ignore[misc]  # bound early
                time_left(context),
            )
            outcome = range_outcome(result)
            yield outcome.changed
            place = outcome.next_place

    async def _named_steps(
        self, request: pb.ChangeTasksRequest, kind: RangeKind, states: frozenset[State], context: Context
    ) -> AsyncIterator[int]:
        """Change the tasks that are named, each as it was read here: how many, again and again.

        One that goes another way meanwhile is left alone.
        """

        async def changed(task: Task) -> bool:
            change = TaskChange(id_place(task.namespace, task.id), CHANGE_OF_RANGE[kind], task.etag)
            result = await self._forwarding.carry_out(
                lambda: self._commands.change_task(change), time_left(context)
            )
            return change_outcome(result).problem is None

        async for tasks in self._named(request, states):
            outcomes = await asyncio.gather(*map(changed, tasks), return_exceptions=True)
            yield outcomes.count(True)
            for outcome in outcomes:
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _named(
        self, request: pb.ChangeTasksRequest, states: frozenset[State]
    ) -> AsyncIterator[list[Task]]:
        """The tasks that ``request`` names, in one of ``states``, some at a time; without payloads."""
        ids = list(dict.fromkeys(request.task_ids))
        for at in range(0, len(ids), _NAMED_IN_ONE_GO):
            reader = self._open_reader()
            found = [
                reader.get(request.namespace, task_id, with_payload=False)
                for task_id in ids[at : at + _NAMED_IN_ONE_GO]
            ]
            yield [task for task in found if task is not None and task.state in states]
            await asyncio.sleep(0)

    async def _count(self, namespace: str, from_us: int, to_us: int, wanted: frozenset[State]) -> int:
        """How many tasks a change would change, now."""
        count, after = 0, None
        while True:
            page = self._open_reader().page(
                namespace, from_us, to_us, limit=500, after=after, states=wanted, with_payload=False
            )
            count += len(page.tasks)
            after = page.after
            if after is None:
                return count
            await asyncio.sleep(0)

    def _open_reader(self) -> TaskReader:
        return opened(self._reader())

    def _refusal(self, request: pb.ChangeTaskRequest, kind: ChangeKind, problem: ChangeProblem) -> CallError:
        match problem:
            case ChangeProblem.NOT_FOUND | ChangeProblem.UNIQUE_KEY_HELD:
                return CallError(
                    StatusCode.NOT_FOUND,
                    f"task not found: {request.task_id} in namespace {request.namespace!r}",
                    reason="TASK_NOT_FOUND",
                )
            case ChangeProblem.WRONG_STATE:
                task = self._open_reader().get(request.namespace, request.task_id)
                state = "gone" if task is None else STATE_NAMES[task.state]
                allowed = " or ".join(STATE_NAMES[one] for one in sorted(ALLOWED_STATES[kind]))
                return CallError(
                    StatusCode.FAILED_PRECONDITION,
                    f"state: the task is {state}; {kind.name.lower()} needs one that is {allowed}",
                    reason="WRONG_STATE",
                    field="state",
                )
            case ChangeProblem.WRONG_ETAG:
                return CallError(
                    StatusCode.FAILED_PRECONDITION,
                    "etag: the task was changed since it was read; read it again",
                    reason="WRONG_ETAG",
                    field="etag",
                )
            case ChangeProblem.CONFLICT:
                return reused()
            case _:
                assert_never(problem)


def _check_named(request: pb.ChangeTasksRequest) -> None:
    """:raises CallError: :raises InvalidTask: when tasks are named that cannot exist."""
    if not request.task_ids:
        return
    if request.HasField("from") or request.HasField("to"):
        raise invalid("task_ids", "cannot go with from or to: name the tasks, or a range of time")
    for task_id in request.task_ids:
        id_place(request.namespace, task_id)


def _broken_off(error: CallError, count: int) -> CallError:
    """A change of a range ended amid its steps: it may not be said any more that nothing was done."""
    return CallError(
        StatusCode.DEADLINE_EXCEEDED,
        f"broken off ({error.reason}) after {count} tasks were changed; ask again for the rest",
        reason=OUTCOME_UNKNOWN,
    )


def states_of(names: object) -> frozenset[State]:
    """States by their names. :raises CallError: naming the one that is none."""
    found = set()
    for name in names:  # type: ignore[attr-defined]  # protobuf's containers carry no common type
        if name not in _STATES:
            raise invalid("states", f"{name!r} is none of {', '.join(STATE_NAMES)}")
        found.add(_STATES[name])
    return frozenset(found)


def time_range(request: pb.ListTasksRequest | pb.ChangeTasksRequest) -> tuple[int, int]:
    """``[from, to)`` in microseconds. Python keeps `from` for itself."""
    from_us, to_us = DELIVER_AT_MIN_US, DELIVER_AT_MAX_US + 1
    if request.HasField("from"):
        from_us = instant_us(getattr(request, "from"))
    if request.HasField("to"):
        to_us = instant_us(request.to)
    for field, given in (("from", from_us), ("to", to_us)):
        if not DELIVER_AT_MIN_US <= given <= DELIVER_AT_MAX_US + 1:
            raise invalid(field, out_of_range(field, given).problem)
    if from_us > to_us:
        raise invalid("to", "must not be before from")
    return from_us, to_us


def _change(request: pb.ChangeTaskRequest) -> TaskChange:
    """What is asked for. :raises CallError:"""
    name = request.WhichOneof("change")
    if name is None:
        raise invalid("change", f"is required: one of {', '.join(_KINDS)}")
    kind = _KINDS[name]
    update = request.update
    try:
        return TaskChange(
            id_place(request.namespace, request.task_id),
            kind,
            request.etag,
            instant_us(request.reschedule),
            dict(update.metadata.pairs) if update.HasField("metadata") else None,
            update.payload if update.HasField("payload") else None,
        )
    except InvalidTask as problem:
        raise invalid(problem.field, problem.problem) from None
