"""An application that `test_distributions.py` runs in an environment that contains only ``z4sql-client``.

Its arguments are the address of a peer and a namespace that does not exist yet.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

from pydantic import BaseModel

from z4sql.app import App
from z4sql.client import (
    AsyncClient,
    Client,
    Closed,
    Dead,
    InvalidArgument,
    NewTask,
    NotFound,
    Outcome,
    PreconditionFailed,
    QuotaExceeded,
    Task,
    TaskFailed,
    Unavailable,
    Worker,
)

HANG_TIMEOUT_S = 120  # This program cannot import `tests.waiting`.

ADDRESS, NAMESPACE = sys.argv[1:]


@contextmanager
def raises(kind: type[Exception], prefix: str = "", *, field: str = "") -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert str(error).startswith(prefix), error
        if field:
            assert (error.reason, error.field) == ("INVALID_FIELD", field), error
    else:
        raise AssertionError(f"{kind.__name__} was not raised")


def check_calls(client: Client) -> None:
    task_id = client.create(NAMESPACE, payload=b"hello", metadata={"a": "b"}, delay=timedelta(hours=1))
    assert client.get(NAMESPACE, task_id).metadata == {"a": "b"}
    assert [task.id for task in client.list(NAMESPACE, states=["scheduled"])] == [task_id]
    assert client.update(NAMESPACE, task_id, payload=b"changed").state == "scheduled"
    assert client.cancel(NAMESPACE, task_id).state == "canceled"
    assert client.namespaces.set(NAMESPACE, max_attempts=3).max_attempts == 3
    assert client.schedules.set(NAMESPACE, cron="0 0 1 1 *").name == NAMESPACE
    client.keys.set(NAMESPACE, "value")
    assert client.keys.get(NAMESPACE).value == b"value"

    with raises(PreconditionFailed):
        client.run_now(NAMESPACE, task_id)
    with raises(NotFound):
        client.namespaces.get(f"{NAMESPACE}.missing")
    # Only the reason in the error's details distinguishes this error from `Overloaded`.
    client.quotas.set(f"{NAMESPACE}.full", max_tasks=1)
    client.create(f"{NAMESPACE}.full")
    with raises(QuotaExceeded):
        client.create(f"{NAMESPACE}.full")
    task_id = client.create(f"{NAMESPACE}.bytes")
    client.quotas.set(f"{NAMESPACE}.bytes", max_bytes=1_000)
    with raises(QuotaExceeded):
        client.update(f"{NAMESPACE}.bytes", task_id, payload=bytes(10_000))
    for endpoint in ("127.0.0.1:1", "nowhere.invalid:1"):
        with Client(endpoint, rpc_timeout=0.5) as unreachable, raises(Unavailable):
            unreachable.create(NAMESPACE)


def check_invalid_arguments(client: Client) -> None:
    """Check that invalid arguments raise errors that name the argument.

    The client builds these errors from protobuf field descriptors, whose interface differs between protobuf
    releases.
    """
    with raises(TypeError, "payload:"):
        client.create(NAMESPACE, payload="text")
    with raises(TypeError, "metadata:"):
        client.create(NAMESPACE, metadata={"a": 1})
    with raises(TypeError, "states:"):
        client.change_tasks(NAMESPACE, "cancel", states=[1])
    with raises(TypeError, "backoff_multiplier:"):
        client.namespaces.set(NAMESPACE, backoff_multiplier="2")
    with raises(InvalidArgument, field="max_attempts"):
        client.namespaces.set(NAMESPACE, max_attempts=1 << 70)
    with raises(InvalidArgument, field="namespace"):
        client.create("\ud800")


def check_fork(client: Client) -> None:
    if (child := os.fork()) == 0:
        try:
            client.create(NAMESPACE)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    client.create(NAMESPACE)


worker = Worker(ADDRESS, rpc_timeout=HANG_TIMEOUT_S, import_path="client_application:worker")


@worker.handler(f"{NAMESPACE}.thread")
@worker.handler(f"{NAMESPACE}.process", process=True)
def handle(task: Task) -> str:
    if task.payload == b"dead":
        raise Dead("rejected")
    if task.payload == b"crash" and task.attempts == 1:
        os._exit(3)
    return "parent" if __name__ == "__main__" else "child"


@worker.handler(f"{NAMESPACE}.async")
async def handle_async(task: Task) -> str:
    return handle(task)


def check_worker(client: Client) -> None:
    client.namespaces.set(f"{NAMESPACE}.process", min_backoff=timedelta(milliseconds=10))
    running = threading.Thread(target=worker.run)
    running.start()
    try:
        for kind, payload, result in [
            ("async", b"", b"parent"),
            ("thread", b"", b"parent"),
            ("process", b"", b"child"),
            ("process", b"crash", b"child"),
        ]:
            namespace = f"{NAMESPACE}.{kind}"
            assert (
                client.wait(namespace, client.create(namespace, payload=payload), timeout=HANG_TIMEOUT_S)
                == result
            )
            with raises(TaskFailed):
                client.wait(namespace, client.create(namespace, payload=b"dead"), timeout=HANG_TIMEOUT_S)
    finally:
        worker.stop()
        running.join()


class Order(BaseModel):
    at: datetime
    currency: str = "EUR"


def check_typed_task() -> None:
    @(app := App("shop")).task
    def echo(order: Order, extra: Any = None) -> Order:
        return order

    with app.capture():
        order = Order(at=datetime(2027, 1, 1))
        assert echo.enqueue(order).wait().model_dump(exclude_unset=True) == {"at": order.at}
        with raises(TypeError, "invalid argument 'extra': extra has the unsupported type object"):
            echo.enqueue(order, object())
        with raises(ValueError, "invalid argument 'order': unknown field 'new'"):
            echo._invoker.serializer.decode_arguments(b'{"order": {"at": "2027-01-01T00:00:00", "new": 1}}')


async def check_consumer() -> None:
    namespace = f"{NAMESPACE}.consumer"
    async with AsyncClient(ADDRESS, rpc_timeout=HANG_TIMEOUT_S) as client:
        created = await client.create_many([NewTask(namespace)] * 50)
        async with client.consume(namespace, prefetch=7, limit=50) as deliveries:
            async for delivery in deliveries:
                created.remove(delivery.task.id)
                assert await delivery.extend() is Outcome.DONE
                assert await delivery.ack() is Outcome.DONE
        assert not created
        async with client.consume(namespace) as deliveries, asyncio.timeout(HANG_TIMEOUT_S):
            await client.close()
            with raises(Closed):
                await anext(deliveries)


if __name__ == "__main__":
    sys.path.append(os.path.dirname(__file__))  # The interpreter runs in isolated mode.
    with Client(ADDRESS, rpc_timeout=HANG_TIMEOUT_S) as shared:
        for check in (check_calls, check_invalid_arguments, check_fork, check_worker):
            check(shared)
    check_typed_task()
    asyncio.run(check_consumer())
