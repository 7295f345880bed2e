"""Checks that the C accelerator and the Python implementation produce the same output for the same input.

The input requests and task records are generated from an arbitrary byte string, so that the property test and
the fuzzer can both use this module.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from fuzz.choices import Choices
from z4sql.delivery.consumer import Delivery
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import Extra
from z4sql.rpc.errors import CallError
from z4sql.rpc.messages import encode_deliveries, parse, varint
from z4sql.services.creation.creator import new_task
from z4sql.tasks import accelerator
from z4sql.tasks._pb import command_pb2
from z4sql.tasks.accelerator import Loops
from z4sql.tasks.commands import CREATED, CommandBuilder, CreateOutcome
from z4sql.tasks.formats.clock_steps import NEVER_SET
from z4sql.tasks.formats.events import EventKind
from z4sql.tasks.formats.keys import format_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US
from z4sql.tasks.formats.record import NONE, Record, apply_ack, apply_lease
from z4sql.tasks.transitions.table import decode_task_id
from z4sql.versions import NEWEST, OLDEST

T = TypeVar("T")

NOW_US: Final = 1_900_000_000_123_456
_LAST_S: Final = MAX_DELIVER_AT_US // 1_000_000
_NAMES: Final = ("mail", "a", "ünï", "日本\U0001f980", "a*b", "\xa0", "n" * 255)
_ODD_NAMES: Final = ("", "a*", "a\0", "\x1f", "\x7f", "\x80", "x\x9f", "n" * 256, "é" * 128)
_PIECES: Final = (
    "a",
    "b",
    "user_id",
    '"',
    "\\",
    "\\u0041",
    '", "',
    "{}",
    "é",
    "\u2028",
    "\U0001f980",
    "x" * 130,
)
_TIMES: Final = (NOW_US, NOW_US + 1, NOW_US - 1, 0, 1, 1_000_000, MAX_DELIVER_AT_US)
_ODD_TIMES: Final = (-1, NONE, NONE + 1, (1 << 63) - 1)


@contextmanager
def using(loops: Loops | None) -> Iterator[None]:
    """Make z4 use the C functions in ``loops`` within a `with` block, or the Python code if it is None."""
    previous, accelerator.loops = accelerator.loops, loops
    try:
        yield
    finally:
        accelerator.loops = previous


class Comparison:
    """A comparison of the C accelerator with the Python code, on input generated from the bytes ``data``.

    Attributes:
        accepted: For each C function, the number of calls in which it returned a result instead of leaving
            the work to Python.
    """

    def __init__(self, loops: Loops, data: bytes) -> None:
        self._loops = loops
        self._choices = Choices(data)
        self.accepted: Counter[str] = Counter()

    def run(self) -> None:
        """Create, lease, deliver and ack a list of tasks with both the C and the Python implementation.

        Raises:
            AssertionError: If the two implementations produce different output.
        """
        time_us, number = self._time(), int.from_bytes(self._choices.take(self._choices.below(9)), "big")
        assert self._loops.format_id(time_us, number) == format_id(time_us, number)
        assert self._loops.varint(number) == varint(number)
        batch = self._batch()
        self._loops.encode_new_tasks(self._damage(batch), self._time(), self._time())
        create = self._compare_create(batch)
        for task_key, record in zip(create.task_keys, create.records, strict=True):
            self._compare_attempt(task_key + number.to_bytes(8, "big"), self._age(record), number)

    def _pick(self, usual: Sequence[T], odd: Sequence[T] = ()) -> T:
        values = odd if odd and self._one_in(24) else usual
        return values[self._choices.below(len(values))]

    def _one_in(self, count: int) -> bool:
        return self._choices.below(count) == count - 1

    def _time(self) -> int:
        return self._pick(_TIMES, _ODD_TIMES)

    def _text(self) -> str:
        count = self._choices.below(4)
        return "".join(self._pick((*_PIECES, chr(self._choices.below(48)), "\x7f")) for _ in range(count))

    def _damage(self, data: bytes) -> bytes:
        at = self._choices.below(len(data) + 1)
        removed = self._pick((0, 1, 1, 1, 2, len(data)))
        return data[:at] + self._choices.take(self._pick((1, 1, 1, 0, 2, 9))) + data[at + removed :]

    def _batch(self) -> bytes:
        request_id = self._pick(("", "r", "é" * 127), ("é" * 128,))
        batch = pb.CreateTasksRequest(request_id=request_id, with_etags=self._one_in(2)).SerializeToString()
        for _ in range(self._pick((1, 1, 2, 3))):
            task = self._task().SerializeToString(deterministic=True)
            if self._one_in(8):
                task += self._task().SerializeToString(deterministic=True)  # Protobuf merges the two.
            if self._one_in(8):
                task = self._damage(task)
            batch += b"\x12" + varint(len(task)) + task
        return self._damage(batch) if self._one_in(16) else batch

    def _task(self) -> pb.CreateTaskRequest:
        task = pb.CreateTaskRequest(
            namespace=self._pick(_NAMES, _ODD_NAMES),
            request_id=self._pick(("", "", self._text()[:50], "r" * 255), ("r" * 256,)),
            payload=b"\0\xff" * self._pick((0, 1, 64, 2048)) + self._pick((b"",), (b"!",)),
            tts_seconds=self._pick((0, 0, 0, 1, (1 << 32) - 1), (-1, 1 << 32, 1 << 62)),
            tts_ms=self._pick((0, 0, 0, 1, (1 << 32) - 1)),
            priority=self._pick((0, 0, 1, 9), (10, 256, (1 << 32) - 1)),
            metadata={self._text(): self._text() for _ in range(self._choices.below(4))},
        )
        if self._one_in(16):
            task.metadata.update({str(key): "" for key in range(self._pick((62, 63, 64, 65)))})
        if self._one_in(16):
            task.metadata.clear()
            task.metadata["k"] = self._pick(("x" * 16_375, "x" * 16_376, "\0" * 2_729, "\0" * 9_000))
        for field in self._pick(
            ((), (), ("group",), ("limit_key",)), (("group", "limit_key"), ("unique_key",))
        ):
            setattr(task, field, self._pick(_NAMES, _ODD_NAMES))
        for stamp, chance in ((task.deliver_at, 2), (task.expire_at, 4)):
            if self._one_in(chance):
                stamp.seconds = self._pick((0, 1, NOW_US // 1_000_000, _LAST_S), (-1, _LAST_S + 1, 1 << 62))
                stamp.nanos = self._pick((0, 0, 1, 1_000, 999_999_000, 999_999_001), (-1, 1_000_000_000))
        return task

    def _compare_create(self, batch: bytes) -> command_pb2.CreateTasks:
        try:
            request = parse(pb.CreateTasksRequest, batch)
        except CallError:
            return command_pb2.CreateTasks()
        offset_us = self._pick((0, 0, 5_000_001, -7), (-NOW_US - 1_000, MAX_DELIVER_AT_US - NOW_US))
        version = self._pick((NEWEST, OLDEST))
        builder = CommandBuilder(lambda: NOW_US, lambda: 0, lambda: version, lambda: offset_us)
        outcome = self._pick((CreateOutcome.DONE,), (CreateOutcome.CONFLICT,))
        # The result of a retry has the time of the original command.
        result = CREATED.pack(outcome, 7 << 20, NOW_US + offset_us - self._pick((0, 999)))
        creators = self._pick(([], ["\0é\0host"], ["x" * (at * 150) for at in range(len(request.tasks))]))
        options: dict[str, Any] = {"with_etags": request.with_etags, "creators": creators}
        with using(None):
            tasks = [new_task(task) for task in request.tasks]
            expected = builder.create_tasks(tasks, request.request_id, **options)
            created = expected.outcome(result)
        with using(self._loops):
            actual = builder.create_accelerated(batch, request.request_id, **options)
            if actual is not None:
                self.accepted["create"] += 1
                assert (actual.data, actual.invalid) == (expected.data, expected.invalid)
                assert actual.outcome(result) == created
                assert Counter(actual.counts(created)) == Counter(expected.counts(created))
        return command_pb2.Command.FromString(expected.data or b"").create_tasks

    def _age(self, data: bytes) -> bytes:
        """Return the encoded task record ``data``, modified to look as if the task had been attempted before.

        The attempt count, state, last error, events and other fields get arbitrary values.
        """
        record = Record(data)
        record.attempts = self._pick((0, 1, 200), ((1 << 32) - 2, (1 << 32) - 1))
        record.state = self._pick((0,), range(6))
        record.last_error, record.lease_owner = self._text().encode(), self._pick((b"",), (b"old",))
        record.origin_us = self._pick((NONE,), _TIMES)
        record.finished_at_us = self._pick((NONE,), _TIMES)
        for _ in range(self._pick((0, 0, 1, 2), (14, 15, 16))):
            record.add_event(EventKind.NACKED, NOW_US, self._pick((b"", b"failed")))
        if self._one_in(12):
            record.extras[self._pick((Extra.UNIQUE_KEY, Extra.RESULT, Extra.PROGRESS), (200,))] = b"value"
        record.flags |= self._pick((0,), (0x4000, 0x8000))
        return record.encode()

    def _compare_attempt(self, task_key: bytes, record: bytes, token: int) -> None:
        loops, due_us = self._loops, self._pick((Record(record).next_attempt_at_us,), _TIMES)
        stamp_us, clock_us = (self._pick((due_us, due_us + 1), (due_us - 1, self._time())) for _ in range(2))
        owner, until_us = self._pick((b"worker", b"", "é".encode() * 127 + b"!")), self._time()
        arguments = (due_us, token, owner, until_us, stamp_us, clock_us)
        leased = apply_lease(
            record, due_us, token, owner=owner, until_us=until_us, stamp_us=stamp_us, clock_us=clock_us
        )
        self._compare("lease", loops.apply_lease(record, *arguments), leased)
        loops.apply_lease(self._damage(record), *arguments)
        record = leased or record

        clock = self._pick((NEVER_SET, NEVER_SET.with_step(NOW_US, 3_000_001)))
        if not {until_us, stamp_us}.isdisjoint(_ODD_TIMES):
            clock = NEVER_SET
        payload = self._pick((Record(record).payload,), (b"p" * 30_000,))
        delivery = Delivery(decode_task_id(task_key, record), task_key, record, payload, token, clock)
        with using(None):
            expected = encode_deliveries([delivery])
        with using(loops):
            assert encode_deliveries([delivery]) == expected
        self.accepted["deliver"] += loops.encode_task("id", task_key, record, payload, b"etag") is not None
        loops.encode_task("id", task_key, self._damage(record), payload, b"")
        loops.encode_task("", self._damage(task_key), record, payload, b"")

        token = self._pick((token,), (token ^ 1,))
        self._compare("ack", loops.apply_ack(record, token, clock_us), apply_ack(record, token, clock_us))
        loops.apply_ack(self._damage(record), token, clock_us)

    def _compare(self, name: str, actual: object, expected: object) -> None:
        if actual is not None:
            self.accepted[name] += 1
            assert actual == expected, name
