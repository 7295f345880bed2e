"""The rows of `Client`, `AsyncClient` and the key-value store."""

import asyncio
from functools import partial

from benchmarks.features.inputs import BuildOptions, DrawFields, build_ascii, build_tasks
from benchmarks.features.trial import TIMEOUT_S, Trial
from z4sql.client import AsyncClient, NewTask

_KEYS_PER_WRITE = 100


def build_payloads(trial: Trial) -> list[bytes]:
    """Return payloads of `trial.size` bytes."""
    return [build_ascii(trial.random, trial.size).encode() for _ in trial.scale(100)]


def store_payloads(trial: Trial) -> dict[str, bytes]:
    """Create tasks whose payloads have `trial.size` bytes, and return those by task ID."""
    payloads = build_payloads(trial)
    return {trial.client.create(trial.namespace, payload=payload): payload for payload in payloads}


def store_tasks(trial: Trial) -> list[str]:
    """Create `trial.size` due tasks, and return their IDs."""
    return trial.client.create_many(build_tasks(trial))


def create(trial: Trial) -> None:
    payloads = build_payloads(trial)
    trial.time_calls(lambda payload: trial.client.create(trial.namespace, payload=payload), payloads)
    trial.check_tasks(scheduled=len(payloads))


def get(trial: Trial) -> None:
    payloads = store_payloads(trial)
    tasks = trial.time_calls(partial(trial.client.get, trial.namespace), list(payloads))
    assert {task.id: task.payload for task in tasks} == payloads


def create_many(trial: Trial, draw_fields: DrawFields) -> None:
    _time_creation(trial, build_tasks(trial, draw_fields))


def create_with_options(trial: Trial, build_options: BuildOptions) -> None:
    _time_creation(trial, build_tasks(trial, build_options=build_options))


def _time_creation(trial: Trial, tasks: list[NewTask]) -> None:
    with trial.time(trial.size):
        trial.client.create_many(tasks)
    trial.check_tasks(scheduled=trial.size)


def list_tasks(trial: Trial) -> None:
    task_ids = store_tasks(trial)
    with trial.time(trial.size):
        listed = [task.id for task in trial.client.list(trial.namespace, with_payload=True)]
    assert sorted(listed) == sorted(task_ids)


def cancel_ids(trial: Trial) -> None:
    task_ids = store_tasks(trial)
    with trial.time(trial.size):
        trial.client.change_tasks(trial.namespace, "cancel", task_ids=task_ids)
    trial.check_tasks(canceled=trial.size)


def consume(trial: Trial, method: str) -> None:
    store_tasks(trial)
    with trial.time(trial.size), trial.client.consume(trial.namespace, limit=trial.size) as deliveries:
        for delivery in deliveries:
            # A release without `start_ack` is compared by the only ack that its users have.
            getattr(delivery, method, delivery.ack)()
    trial.check_tasks(done=trial.size)


async def create_async(trial: Trial) -> None:
    payloads = build_payloads(trial)
    async with await _connect(trial) as client:
        with trial.time(len(payloads)):
            for payload in payloads:
                await client.create(trial.namespace, payload=payload)
    trial.check_tasks(scheduled=len(payloads))


async def get_async(trial: Trial) -> None:
    payloads = store_payloads(trial)
    async with await _connect(trial) as client:
        with trial.time(len(payloads)):
            tasks = [await client.get(trial.namespace, task_id) for task_id in payloads]
    assert {task.id: task.payload for task in tasks} == payloads


async def consume_async(trial: Trial) -> None:
    store_tasks(trial)
    async with await _connect(trial) as client:
        with trial.time(trial.size):
            async with client.consume(trial.namespace, limit=trial.size) as deliveries:
                acks = [asyncio.ensure_future(delivery.ack()) async for delivery in deliveries]
                await asyncio.gather(*acks)
    trial.check_tasks(done=trial.size)


async def _connect(trial: Trial) -> AsyncClient:
    client = AsyncClient(trial.peer.address, rpc_timeout=TIMEOUT_S)
    await client.cluster_info()
    return client


def set_keys(trial: Trial) -> None:
    values = _name_values(trial, build_payloads(trial))
    trial.time_calls(lambda key: trial.client.keys.set(key, values[key]), list(values))
    assert _read_keys(trial) == values


def get_keys(trial: Trial) -> None:
    values = _name_values(trial, build_payloads(trial))
    for key, value in values.items():
        trial.client.keys.set(key, value)

    keys = trial.time_calls(trial.client.keys.get, list(values))
    assert {key.key: key.value for key in keys} == values


def write_keys(trial: Trial) -> None:
    values = _name_values(trial, [trial.random.randbytes(100) for _ in range(trial.size)])
    with trial.time(trial.size):
        _write_keys(trial, values)
    assert _read_keys(trial) == values


def list_keys(trial: Trial) -> None:
    values = _name_values(trial, [trial.random.randbytes(100) for _ in range(trial.size)])
    _write_keys(trial, values)
    with trial.time(trial.size):
        listed = _read_keys(trial)
    assert listed == values


def _name_values(trial: Trial, values: list[bytes]) -> dict[str, bytes]:
    return {f"{trial.namespace}/{number}": value for number, value in enumerate(values)}


def _write_keys(trial: Trial, values: dict[str, bytes]) -> None:
    items = list(values.items())
    for start in range(0, len(items), _KEYS_PER_WRITE):
        trial.client.keys.write(dict(items[start : start + _KEYS_PER_WRITE]))


def _read_keys(trial: Trial) -> dict[str, bytes]:
    return {key.key: key.value for key in trial.client.keys.list(f"{trial.namespace}/")}
