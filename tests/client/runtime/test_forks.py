"""Tests for clients across forks, as in preloading web servers, and at interpreter shutdown."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_PREAMBLE = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from pathlib import Path

def record_threads():
    for thread in Path("/proc/self/task").iterdir():
        try:
            at_fork.add((thread / "comm").read_text().strip())
        except OSError:
            pass

at_fork = set()
# The hooks that precede a fork run in reverse order, so this one runs after the hook of the client.
os.register_at_fork(before=record_threads)

from z4sql.client import AsyncClient, Client, Z4Error

def forked(work):
    began = time.monotonic()
    child = os.fork()
    if child == 0:
        signal.alarm(60)
        try:
            work()
        except BaseException as problem:
            print("in the child:", repr(problem), file=sys.stderr)
            os._exit(1)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 0, code
"""


def _run(cluster: TestCluster, program: str) -> None:
    """Run `program` in a new process, because gRPC activity in the test process would interfere."""
    argv = [sys.executable, "-c", _PREAMBLE + program, cluster.address]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr


def test_a_client_works_in_parent_and_child_while_other_threads_use_it(cluster: TestCluster) -> None:
    _run(
        cluster,
        """
client = Client(sys.argv[1], rpc_timeout=60)
stopping, made, problems = threading.Event(), [], []

def write():
    while not stopping.is_set():
        try:
            made.append(client.create("busy"))
        except Exception as problem:
            problems.append(problem)

def use():
    client.create("forked")
    assert client.namespaces.get("forked").name == "forked"
    store.set("forked", "1")
    with Client(sys.argv[1], rpc_timeout=60) as another:
        another.create("forked")
    forked(lambda: client.create("forked"))
    client.close()

client.create("forked")
store = client.keys.in_shard("keys")
for writers in (0, 2):
    threads = [threading.Thread(target=write) for _ in range(writers)]
    for thread in threads:
        thread.start()
    for _ in range(3):
        forked(use)
        client.create("forked")
    stopping.set()
    for thread in threads:
        thread.join()
    stopping.clear()
assert made and not problems, problems
assert not at_fork & {"event_engine", "lifeguard", "grpc_shutdown", "grpc_global_tim"}, at_fork
assert len(list(client.list("busy"))) == len(set(made))

def create(number):
    return client.create("pool", payload=str(number).encode())

with multiprocessing.get_context("fork").Pool(2) as pool:
    assert len(set(pool.map(create, range(4)))) == 4
client.close()
""",
    )


def test_fork_works_while_a_worker_runs_and_after_it_stops(cluster: TestCluster) -> None:
    """A process can fork both while a worker is running and after the worker has stopped.

    A child that does not use the client always works. After the worker has stopped, a child can also use the
    client.
    """
    _run(
        cluster,
        """
from z4sql.client import Worker

worker, handled = Worker(sys.argv[1]), threading.Event()

@worker.handler("concurrent")
def handle(task):
    forked(lambda: time.sleep(0.05))
    handled.set()

client = Client(sys.argv[1], rpc_timeout=60)
client.create("concurrent")
running = threading.Thread(target=worker.run, daemon=True)
running.start()
assert handled.wait(60)
for _ in range(12):
    forked(lambda: time.sleep(0.05))
worker.stop()
running.join()
forked(lambda: client.create("concurrent"))
client.close()
""",
    )


def test_consumer_continues_in_the_parent_and_raises_in_the_child(cluster: TestCluster) -> None:
    _run(
        cluster,
        """
client = Client(sys.argv[1], rpc_timeout=60)
client.create("eaten")
with client.consume("eaten") as tasks:
    deliveries = iter(tasks)
    assert next(deliveries).ack().name == "DONE"

    def use():
        try:
            next(iter(tasks))
        except Z4Error as problem:
            assert "fork" in str(problem)
        else:
            raise AssertionError("the parent's tasks came to the child")

    forked(use)
    client.create("eaten")
    assert next(deliveries).ack().name == "DONE"
""",
    )


def test_async_client_works_in_a_child_forked_from_a_running_event_loop(cluster: TestCluster) -> None:
    _run(
        cluster,
        """
async def use(clients):
    for client in clients:
        await asyncio.gather(*(client.create("looped") for _ in range(5)))
        try:
            await anext(client.keys.watch())
        except Z4Error as problem:
            assert "fork" in str(problem)
        else:
            raise AssertionError("gRPC worked")
        await client.close()

async def main():
    async with AsyncClient(sys.argv[1], rpc_timeout=30) as client:
        await client.create("looped")
        forked(lambda: asyncio.run(use([client, AsyncClient(sys.argv[1], rpc_timeout=30)])))
        await client.create("looped")
        assert len([task async for task in client.list("looped")]) == 12

asyncio.run(main())
""",
    )


def test_client_works_in_a_child_forked_with_another_grpc_channel_open(cluster: TestCluster) -> None:
    """A forked child can create tasks even if the parent had an unrelated gRPC channel open.

    In that child, gRPC is unusable. Only streaming calls need gRPC, and they raise an error instead of
    hanging.
    """
    _run(
        cluster,
        """
import grpc

channel = grpc.insecure_channel(sys.argv[1])
channel.unary_unary("/z4.Admin/GetClusterInfo")(b"", timeout=60)
client = Client(sys.argv[1], rpc_timeout=30)
client.create("shared")

def use():
    client.create("shared")
    try:
        next(client.keys.watch())
    except Z4Error as problem:
        assert "fork" in str(problem)
    else:
        raise AssertionError("gRPC worked")

forked(use)
client.create("shared")
""",
    )


def test_child_opens_streams_if_the_parent_made_only_unary_calls(cluster: TestCluster) -> None:
    _run(
        cluster,
        """
client = Client(sys.argv[1], rpc_timeout=30)
client.create("unary")
assert len(os.listdir("/proc/self/task")) == 1
forked(lambda: next(client.keys.watch()))
""",
    )


def test_clients_survive_event_loop_changes_and_clean_up_when_discarded(cluster: TestCluster) -> None:
    _run(
        cluster,
        """
shared = AsyncClient(sys.argv[1], rpc_timeout=60)

async def make():
    return await shared.create("loops")

async def create_in_other_loop():
    try:
        await asyncio.to_thread(asyncio.run, make())
    except Z4Error as problem:
        return str(problem)

async def create_in_both_loops():
    await make()
    return await create_in_other_loop()

# Consecutive loops can share a client, but concurrent loops cannot.
for _ in range(2):
    asyncio.run(make())
assert "another event loop" in asyncio.run(create_in_both_loops())

# These clients are never closed.
for _ in range(3):
    next(Client(sys.argv[1], rpc_timeout=60).keys.watch())
deadline = time.monotonic() + 120
while any(thread.name == "z4-client" for thread in threading.enumerate()):
    assert time.monotonic() < deadline, threading.enumerate()
    time.sleep(0.01)

client = Client(sys.argv[1], rpc_timeout=60)
errors = []

def follow(key, value):
    try:
        client.keys.get(key)
        next(client.keys.watch())
    except RuntimeError as problem:
        errors.append(str(problem))

with client.keys.mirror("ends/", follow):
    client.keys.set("ends/1", "1")
    while not errors:
        time.sleep(0.01)
assert "own background thread" in errors[0]

class Owner:
    def __del__(self):
        client.close()

def opened():
    with Client(sys.argv[1], rpc_timeout=60) as own:
        next(own.keys.watch())
        yield own

# This object is closed during interpreter shutdown, when no other thread runs.
owner, generator = Owner(), opened()
next(generator)
""",
    )
