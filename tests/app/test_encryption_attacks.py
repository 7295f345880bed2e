"""Attacks on encrypted tasks by users of a secured cluster who have no key.

`test_encryption.py` covers the attacker who reads SQL, backups and archives.
"""

import asyncio
import json
import logging
import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter

from tests.app.secured_peer import TOKENS, address  # noqa: F401 - a fixture
from tests.waiting import until
from z4sql.app import App, TaskHandle
from z4sql.cli import z4t
from z4sql.client import Client, Dead, NewTask, Retry, Snooze, Task, current_attempt
from z4sql.client.consumer.blocking import Delivery
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import INCOMPATIBLE_PREFIX

pytestmark = [pytest.mark.system, pytest.mark.expensive]

KEYS = {"key": os.urandom(32)}
SECRET = "sk_live_0123456789abcdefghij"
DAY_S = 86_400
OUTCOMES = ("acked", "nacked", "dead", "snoozed")


class Shop:
    """An application with the key, and the clients of two attackers."""

    def __init__(self, address: str, stack: ExitStack) -> None:  # noqa: F811
        self.address = address
        self.app = App(f"shop{uuid.uuid4().hex}", address, token=TOKENS["owner"], encryption_keys=KEYS)
        stack.enter_context(self.app.client)
        self.producer = stack.enter_context(Client(address, token=TOKENS["producer"]))
        self.consumer = stack.enter_context(Client(address, token=TOKENS["consumer"]))
        self.calls: list[tuple[Any, ...]] = []

        def send(to: Any, token: str = "default", copies: Any = 1) -> str:
            self.calls.append((to, token, copies))
            return f"sent {token} to {to}"

        def transfer(token: str) -> str:
            self.calls.append((token,))
            attempt = current_attempt()
            accounts = [attempt.step(name, str, f"{name} of {token}") for name in ("source", "target")]
            attempt.sleep("review", DAY_S)
            return " to ".join(accounts)

        self.send = self.app.task(encrypt=["token", "return"], aliases=["post"])(send)
        self.publish = self.app.task(name="publish", encrypt=["token", "return"])(send)
        self.report = self.app.task(name="report", encrypt=["return"])(send)
        self.transfer = self.app.task(encrypt=["token"])(transfer)

    async def work(self, *handles: TaskHandle[Any]) -> list[Task]:
        """Run a worker until it has settled each task once more, and return the tasks."""

        def count_outcomes(handle: TaskHandle[Any]) -> int:
            return sum(event.kind in OUTCOMES for event in handle.get().events)

        before = {handle: count_outcomes(handle) for handle in handles}
        worker = asyncio.create_task(self.app.run_worker_async())
        try:
            await until(lambda: all(count_outcomes(handle) > count for handle, count in before.items()))
        finally:
            worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker
        return [handle.get() for handle in handles]

    def forge(self, namespace: str, payload: bytes, **options: Any) -> TaskHandle[Any]:
        task_id = self.producer.create(namespace, payload=payload, **options)
        return TaskHandle(namespace, task_id, self.app._store, self.send)

    @contextmanager
    def intercept(self, handle: TaskHandle[Any]) -> Iterator[Delivery]:
        with self.consumer.consume(handle.namespace, limit=1) as deliveries:
            delivery = next(iter(deliveries))
            assert delivery.task.id == handle.id
            yield delivery


@pytest.fixture
def shop(address: str) -> Iterator[Shop]:  # noqa: F811
    with ExitStack() as stack:
        yield Shop(address, stack)


def is_rejected(task: Task) -> bool:
    """Return whether a worker has postponed the task as incompatible, and no attempt has ended it.

    The task is due again after a second, so a stopping worker may have leased and released it since.
    """
    outcomes = [event for event in task.events if event.kind in OUTCOMES]
    is_only_snoozed = {event.kind for event in outcomes} == {"snoozed"}
    has_all_attempts = (task.state, task.attempts) in (("scheduled", 0), ("leased", 1))
    return has_all_attempts and is_only_snoozed and outcomes[-1].detail.startswith(INCOMPATIBLE_PREFIX)


def list_texts(task: Task) -> tuple[object, ...]:
    """Return everything that a reader learns about how a task has failed."""
    failures = [(one.error, one.traceback, one.log, one.fingerprint, one.error_type) for one in task.failures]
    ends = {event.detail for event in task.events if event.kind in ("nacked", "dead", "snoozed")}
    return task.last_error, task.traceback, task.error_fingerprint, failures, ends


async def test_producer_cannot_use_a_value_in_another_call(shop: Shop) -> None:
    victim = shop.send.using(delay=DAY_S).enqueue({"name": "ada", "host": "home"}, SECRET, 1.0)
    keyed = shop.send.using(delay=DAY_S, unique_key="outbox a").enqueue("ada", SECRET)
    payload, keyed_payload = (shop.producer.get(one.namespace, one.id).payload for one in (victim, keyed))
    members = json.loads(payload)
    label, sealed = members.popitem()
    edits = [
        (b'"ada"', b'"eve"'),
        (b'"name":"ada","host":"home"', b'"host":"home","name":"ada"'),
        (b"1.0", b"1"),
        (b"1.0", b"1.00"),
        (b'"copies":1.0,', b""),
        (b'{"to"', b'{"to":"eve","to"'),
        (b'{"to"', b'{"token":"mine","to"'),
        (b'{"to"', b'{"to:types":["tuple"],"to"'),
        (b'"}' + b"\0", b'","to":"eve"}'),
        (b'"}' + b"\0", b'","token":"mine"}'),
        (b'"}' + b"\0", b'","to:encrypted":"z4enc:1:key:a:b"}'),
        (b'"}' + b"\0", f'","{label}":"{sealed}"}}'.encode()),
        (b"return,token:", b"token:"),
        (b"return,token:", b"to:"),
        (b"z4enc:2:", b"z4enc:1:"),
        (b"z4enc:2:", b"\\u007a4enc:2:"),
        (b":encrypted", b"\\u003aencrypted"),
    ]
    assert all(old in payload + b"\0" for old, _ in edits)
    forged = [shop.forge(victim.namespace, (payload + b"\0").replace(*edit).rstrip(b"\0")) for edit in edits]
    other_seal = json.loads(keyed_payload)[label]
    forged += [
        shop.forge(victim.namespace, payload.replace(sealed.encode(), other_seal.encode())),
        shop.forge(victim.namespace, json.dumps({label: sealed} | members).encode()),
        shop.forge(shop.publish.namespace, payload),
        shop.forge(shop.send.aliases[0], payload),
        shop.forge(victim.namespace, payload, unique_key="mine"),
        shop.forge(victim.namespace, keyed_payload),
        shop.forge(victim.namespace, keyed_payload, unique_key="outbox b"),
    ]
    assert [task.payload for task in await shop.work(*forged) if not is_rejected(task)] == []
    assert shop.calls == []

    # These remain possible. The relay of an outbox relies on the second.
    await shop.work(shop.forge(victim.namespace, payload))
    await shop.work(shop.forge(victim.namespace, payload, unique_key="outbox 7"))
    (stripped,) = await shop.work(shop.forge(victim.namespace, b'{"to": "eve"}'))
    assert shop.calls == [(members["to"], SECRET, 1.0)] * 2 + [("eve", "default", 1)]
    assert stripped.result.startswith(b"z4enc:2:")


@given(st.data())
def test_no_edit_of_a_sealed_payload_reveals_its_secret_to_the_function(data: st.DataObject) -> None:
    calls = []

    @App("shop", encryption_keys=KEYS).task(encrypt=["token"])
    def send(to: Any = None, token: Any = None) -> None:
        calls.append(token)

    payload = send.using(request_id="fixed").prepare([1, "é"], SECRET).task.payload
    start = data.draw(st.integers(0, len(payload)))
    inserted = data.draw(st.binary(max_size=1) | st.sampled_from([b" ", b"=", b"A", b'","to":"', payload]))
    edited = payload[:start] + inserted + payload[start + data.draw(st.integers(0, 2)) :]
    with suppress(Snooze):
        send._invoker.handle(Task._from_message(pb.Task(namespace=send.namespace, payload=edited)))
    assert (SECRET in calls) == (edited == payload)


async def test_producer_cannot_test_a_guess(shop: Shop) -> None:
    payload = shop.send.prepare("ada", SECRET).task.payload
    guesses = [payload.replace(b"{", b'{"%s":1,' % guess.encode()) for guess in (SECRET, SECRET[::-1])]
    right, wrong = await shop.work(*(shop.forge(shop.send.namespace, guess) for guess in guesses))
    assert is_rejected(right) and list_texts(right) == list_texts(wrong)


def fail(how: str, token: str) -> Any:
    """Fail in a way that quotes `token`, and a guess that a producer has put into the metadata."""

    text = f"{token} {current_attempt().task.metadata['guess']}"
    logging.getLogger("shop").warning(text)
    match how:
        case "result":
            return {text: object()}
        case "step":
            return current_attempt().step("value", lambda: {token: object()})
        case "validation":
            TypeAdapter(dict[int, int]).validate_python({text: text})
        case "timeout":
            current_attempt().wait_canceled()
    errors = {"dead": Dead(text), "retry": Retry(text), "snooze": Snooze(delay=DAY_S, reason=text)}
    raise errors.get(how, ExceptionGroup(text, [KeyError(text)])) from ValueError(text)


async def test_stored_failure_is_the_same_for_every_secret(
    shop: Shop, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    function = shop.app.task(encrypt=["token"], max_attempts=1)(fail).using(metadata={"guess": SECRET})
    slow = shop.app.task(name="slow", encrypt=["token"], max_attempts=1, attempt_timeout=0.2)(fail)
    ways = ("result", "step", "validation", "dead", "retry", "snooze", "group")
    handles = [function.enqueue(how, token) for how in ways for token in (SECRET, "x")]
    timed_out = slow.using(metadata={"guess": ""}).enqueue("timeout", SECRET)
    *tasks, last = await shop.work(*handles, timed_out)
    for first, second in zip(tasks[::2], tasks[1::2], strict=True):
        assert list_texts(first) == list_texts(second)
    assert SECRET not in repr([list_texts(task) for task in (*tasks, last)])
    assert tasks[4].failures[0].error_type == "ValidationError" and "in fail\n" in tasks[4].traceback

    monkeypatch.setenv("Z4_TOKEN", TOKENS["producer"])
    assert z4t.main(["--endpoint", shop.address, "task", "explain", last.namespace, last.id]) == 0
    output = capsys.readouterr().out
    assert "timed out" in output and SECRET not in output


async def test_consumer_cannot_forge_or_move_steps_and_sleeps(shop: Shop) -> None:
    (donor,) = await shop.work(shop.transfer.enqueue(SECRET))
    source, target, review = donor.steps
    assert review.name.startswith("review #") and source.value.startswith("z4enc:2:")
    forgeries: list[Callable[[Delivery], object]] = [
        lambda delivery: delivery.store_step("target", '"eve"'),
        lambda delivery: delivery.store_step("target", ""),
        lambda delivery: delivery.store_step("unused", "1"),
        lambda delivery: delivery.store_step("target", target.value),
        lambda delivery: delivery.store_step("target", target.value.replace(":2:", ":1:")),
        lambda delivery: delivery.store_step("target", json.loads(delivery.task.payload)["token:encrypted"]),
        lambda delivery: delivery.store_step("review", ""),
        lambda delivery: delivery.store_step(review.name, ""),
        lambda delivery: delivery.sleep("review", 0),
        lambda delivery: delivery.sleep(review.name, 0),
    ]
    handles = []
    for forge in forgeries:
        # The replayed payload leaves only the task's ID to tell these tasks from the donor.
        handles.append(handle := shop.forge(donor.namespace, donor.payload))
        with shop.intercept(handle) as delivery:
            forge(delivery)
            with suppress(RuntimeError):  # A sleep has settled the task.
                delivery.release()
        shop.producer.reschedule(handle.namespace, handle.id, donor.deliver_at.replace(year=2100))
    for handle in handles:
        shop.producer.run_now(handle.namespace, handle.id)
    assert all(map(is_rejected, await shop.work(*handles))) and shop.calls == [(SECRET,)]


@pytest.mark.parametrize("attack", ["swap", "rename", "plain call", "other call", "omit", "restore"])
async def test_steps_of_a_task_are_valid_only_under_their_name_and_for_their_call(
    shop: Shop, attack: str
) -> None:
    (task,) = await shop.work(handle := shop.transfer.enqueue(SECRET))
    source, target, review = ((step.name, step.value) for step in task.steps)
    where, other = (task.namespace, task.id), shop.transfer.prepare("other").task.payload
    if attack.endswith("call"):
        shop.producer.update(*where, payload=other if attack == "other call" else b'{"token": "mine"}')
        shop.producer.run_now(*where)
    else:
        shop.producer.cancel(*where)
        shop.producer.redrive(*where, discard_steps=True)
        steps = {
            "swap": [("source", target[1]), ("target", source[1])],
            "rename": [(review[0].replace("review", "other"), "")],
            "omit": [target, review],
            "restore": [source, review, target],
        }
        with shop.intercept(handle) as delivery:
            for step in steps[attack]:
                delivery.store_step(*step)
            delivery.release()
    (task,) = await shop.work(handle)
    if attack == "restore":
        assert handle.wait() == f"source of {SECRET} to target of {SECRET}"
    elif attack == "omit":
        assert is_rejected(task) and len(task.steps) == 2
    else:
        assert is_rejected(task) and shop.calls == [(SECRET,)]


async def test_consumer_cannot_read_the_key_through_a_forged_exception(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the worker rebuilt this exception, its class would format the template into the traceback."""
    import_module("pydantic.v1.errors")  # FastAPI loads this module.
    monkeypatch.setenv("SHOP_KEY", SECRET)

    @shop.app.task
    def unprotected() -> None:
        current_attempt().step("card", shop.calls.append, ())

    template = "{pad:.>2000}\n{part._fail.__func__.__globals__[sys].modules[os].environ[SHOP_KEY]}"
    error = {
        "classes": ["pydantic.v1.errors:PydanticValueError"],
        "is_global": True,
        "message": "." * 2_000,
        "args": [],
        "attributes": {"part": {}, "pad": "''", "msg_template": repr(template)},
        "members": [],
        "is_complete": True,
    }
    with shop.intercept(handle := unprotected.enqueue()) as delivery:
        delivery.store_step("card", "z4failed:" + json.dumps({"error": error, "next": ""}))
        delivery.release()
    (task,) = await shop.work(handle)
    assert SECRET not in repr((task, task.traceback, task.failures, task.events))
    assert is_rejected(task) and not shop.calls


@pytest.mark.parametrize("name", ["send", "report"])
async def test_consumer_cannot_forge_or_move_a_result(shop: Shop, name: str) -> None:
    function = getattr(shop, name)
    (donor,) = await shop.work(first := function.enqueue("ada", SECRET))
    assert first.wait() == await first.wait_async() == f"sent {SECRET} to ada"
    seal = json.loads(donor.payload).popitem()[1].encode()
    for result in (b'"forged"', b"", donor.result, donor.result.replace(b":2:", b":1:"), seal):
        for is_downgraded in (False, True):
            handle = function.enqueue("ada", SECRET)
            if is_downgraded:
                shop.producer.update(handle.namespace, handle.id, payload=b'{"to": "ada"}')
            with shop.intercept(handle) as delivery:
                delivery.ack(result)
            for one in (handle, function.get_handle(handle.id)):
                with pytest.raises(ValueError, match="cannot decrypt 'return'"):
                    one.wait()
                with pytest.raises(ValueError, match="cannot decrypt 'return'"):
                    await one.wait_async()


async def test_producer_cannot_substitute_the_result_of_another_call(shop: Shop) -> None:
    namespace, plain = shop.send.namespace, b'{"to": "eve", "token": "mine"}'
    victims = [shop.send.enqueue("ada", SECRET) for _ in range(2)]
    shop.producer.update(namespace, victims[0].id, payload=plain)
    shop.producer.update(namespace, victims[1].id, payload=shop.send.prepare("bob", "other").task.payload)
    victims.append(shop.send.using(unique_key="replaced").enqueue("ada", SECRET))
    shop.producer.create(namespace, payload=plain, unique_key="replaced", on_existing="replace")
    shop.producer.create(namespace, payload=plain, unique_key="taken")
    victims.append(shop.send.using(unique_key="taken").enqueue("ada", SECRET))
    debounced = [shop.send.using(unique_key="own", on_existing="replace").enqueue(to) for to in "ab"]
    debounced.append(shop.send.using(unique_key="own").enqueue("c"))
    await shop.work(*victims, *debounced)
    for victim in victims:
        with pytest.raises(ValueError, match="ran another call"):
            victim.wait()
    assert [handle.wait() for handle in debounced] == ["sent default to b"] * 3


@pytest.mark.parametrize("overlap", ["", "queue"])
async def test_consumer_cannot_forge_a_step_of_a_scheduled_task(shop: Shop, overlap: str) -> None:
    @shop.app.task(encrypt=["return"], cron="0 0 1 1 *", overlap=overlap)
    def rotate() -> str:
        return current_attempt().step("password", str, SECRET)

    await shop.work(shop.send.enqueue("ada"))
    honest = rotate.get_handle(shop.app.client.schedules.run_now(rotate.namespace))
    await shop.work(honest)
    assert honest.wait() == SECRET
    attacked = rotate.get_handle(shop.app.client.schedules.run_now(rotate.namespace))
    with shop.intercept(attacked) as delivery:
        delivery.store_step("password", '"mine"')
        delivery.release()
    assert is_rejected(*await shop.work(attacked))


async def test_sealed_tasks_work_in_groups_and_batches_and_after_a_sleep(shop: Shop) -> None:
    options: dict[str, Any] = {"group": "one", "batch": "all", "priority": 3, "request_id": "once"}
    member = shop.transfer.using(**options).enqueue(SECRET)
    prepared: NewTask = shop.report.using(after_batch="all").prepare("ada").task
    (callback_id,) = shop.producer.create_many([replace(prepared, unique_key="outbox 1")])
    await shop.work(member)
    shop.producer.run_now(member.namespace, member.id)
    await shop.work(member, callback := shop.report.get_handle(callback_id))
    assert (member.wait(), callback.wait()) == (
        f"source of {SECRET} to target of {SECRET}",
        "sent default to ada",
    )
