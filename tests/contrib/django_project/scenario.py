"""Uses Django's public task API against a z4 peer and a real ``z4_worker`` process."""

import asyncio
import json
import socket
import subprocess
import sys
import time
import unittest
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

import django

HANG_TIMEOUT_S = 120  # This program cannot import `tests.waiting`.

django.setup()

import jobs  # noqa: E402
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async  # noqa: E402
from django.contrib.contenttypes.models import ContentType  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from django.test import TestCase, override_settings  # noqa: E402
from django.utils import timezone  # noqa: E402
from django.utils.html import escape  # noqa: E402

from z4sql.client import Client, TaskFailed, Z4Error  # noqa: E402
from z4sql.contrib.django.framework import TaskResultDoesNotExist, task_backends  # noqa: E402


def finish(result):
    deadline_s = time.monotonic() + HANG_TIMEOUT_S
    while not result.is_finished:
        assert time.monotonic() < deadline_s, result
        time.sleep(0.05)
        result.refresh()
    return result


def exists(result_id):
    with suppress(TaskResultDoesNotExist):
        return task_backends["default"].get_result(result_id).id == result_id
    return False


def read_signals(result):
    lines = map(str.split, Path("signals.log").read_text().splitlines())
    return [(name, status) for name, result_id, status in lines if result_id == result.id]


def check_priorities(low, high):
    assert finish(high).started_at < finish(low).started_at
    assert jobs.add.get_result(high.id).task.priority == 50


def check_results():
    added = finish(jobs.add.enqueue(1, second=2))
    assert (added.return_value, added.attempts, added.errors) == (3, 1, [])
    assert added.enqueued_at <= added.started_at <= added.finished_at
    assert sorted(read_signals(added)) == [
        ("enqueued", "READY"),
        ("finished", "SUCCESSFUL"),
        ("started", "RUNNING"),
    ]
    assert finish(jobs.echo.enqueue({"größe": [None, 1.5]})).return_value == {"größe": [None, 1.5]}
    value = [(1, b"2"), OrderedDict(b=1, a=-0.0), jobs.Status.PAID, escape("<")]
    for sent in (jobs.echo.enqueue(value), jobs.echo.enqueue(value=value)):
        assert repr(finish(sent).return_value) == repr([[1, "2"], {"b": 1, "a": -0.0}, "paid", "&lt;"])
    checks = unittest.TestCase()
    for invalid in ([{17: 30}], float("nan"), {1}, "\ud800"):
        checks.assertRaises((TypeError, ValueError), jobs.echo.enqueue, invalid)
    for name, cause in (("large", "65536 bytes"), ("keys", "key of type int"), ("set", "Unsupported type")):
        finished = finish(jobs.return_unstorable.enqueue(name))
        assert (finished.status, finished.attempts) == ("SUCCESSFUL", 1)
        with checks.assertRaisesRegex(ValueError, f"could not be stored.*{cause}"):
            print(finished.return_value)
    assert not any(map(exists, ["", "nonsense", "x:default", f"{'0' * 32}:default", f"{'0' * 32}:*"]))
    run_after = timezone.now() + timedelta(seconds=1)
    assert finish(jobs.add.using(run_after=run_after).enqueue(0)).started_at >= run_after


def check_naive_times():
    """Without USE_TZ, naive times are in TIME_ZONE, whichever zone the request has activated."""
    with override_settings(USE_TZ=False, TIME_ZONE="America/Chicago"), timezone.override("Asia/Tokyo"):
        run_after = timezone.now() + timedelta(hours=8)
        result = jobs.add.using(run_after=run_after).enqueue(0)

        client = task_backends["default"].client
        stored = client.get("django.default", unique_key=result.id)
        assert stored.deliver_at == run_after.astimezone()

        loaded = jobs.add.get_result(result.id)
        assert loaded.enqueued_at.astimezone() == stored.created_at
        client.delete("django.default", stored.id)


def check_long_queue_names():
    """Django requires an ID to have fewer than 64 characters. An empty QUEUES allows every queue."""
    backend = task_backends["default"]
    names = ["q" * length for length in (30, 31, 36, 200)] + ["q" * 35 + "ü"]
    for queues in (set(names), set()):
        with patch.object(backend, "queues", queues):
            for name in names:
                result = jobs.add.using(queue_name=name).enqueue(0)
                assert len(result.id) < 64, result.id

                loaded = backend.get_result(result.id)
                assert (loaded.id, loaded.task.queue_name) == (result.id, name)
                backend.client.namespaces.delete(f"django.{name}")
                assert not exists(result.id)


def check_failures():
    recovered, failed = jobs.fail.enqueue(1), jobs.fail.enqueue(9)
    assert finish(recovered).return_value == 2
    assert [error.exception_class for error in recovered.errors] == [KeyError]
    assert finish(failed).status == "FAILED" and failed.attempts == 2
    assert [error.exception_class for error in failed.errors] == [KeyError, KeyError]
    assert "jobs.py" in failed.errors[-1].traceback and "attempt 2" in failed.errors[-1].traceback
    assert read_signals(failed)[-1] == ("finished", "FAILED")


def time_out_every_attempt():
    """Return the result of a task whose two attempts have timed out in another worker."""
    result = jobs.add.enqueue(1)
    with task_backends["default"].client.consume("django.default", limit=2) as deliveries:
        for delivery in deliveries:
            delivery.nack("the attempt timed out after 1 s", error_kind="timed_out")
    return result


def check_timeouts(result):
    assert (finish(result).status, result.attempts, len(result.errors)) == ("FAILED", 2, 2)
    assert read_signals(result) == [("enqueued", "READY"), ("finished", "FAILED")]
    assert Path(f"{result.id}.counts").read_text() == "2 2"


def check_transactions():
    with transaction.atomic():
        committed = jobs.count_rows.enqueue("new")
        with suppress(ZeroDivisionError), transaction.atomic():
            rolled_back = jobs.count_rows.enqueue("new")
            raise ZeroDivisionError
        assert not exists(committed.id)
        ContentType.objects.create(app_label="new", model="row")
    assert finish(committed).return_value == 1
    assert not exists(rolled_back.id) and not read_signals(rolled_back)


def check_several_databases():
    for outer, inner in (("default", "other"), ("other", "default")):
        items = [1]
        with transaction.atomic(outer):
            with transaction.atomic(inner):
                committed = jobs.echo.enqueue(items)
            items.append(2)
            assert not exists(committed.id)
        assert finish(committed).return_value == [1]
        with suppress(ZeroDivisionError), transaction.atomic(outer):
            with transaction.atomic(inner):
                outer_failed = jobs.add.enqueue(1)
            raise ZeroDivisionError
        with transaction.atomic(outer), suppress(ZeroDivisionError), transaction.atomic(inner):
            inner_failed = jobs.add.enqueue(1)
            raise ZeroDivisionError
        assert not exists(outer_failed.id) and not exists(inner_failed.id)


def check_commit_callbacks():
    expect = TestCase()
    with expect.assertRaises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        with suppress(KeyError), transaction.atomic():
            rolled_back = jobs.add.enqueue(1)
            raise KeyError
        committed = jobs.add.enqueue(1)
    assert exists(committed.id) and not exists(rolled_back.id)
    with transaction.atomic():
        expect.assertRaises(TypeError, jobs.add.enqueue, misspelled=1)
        expect.assertRaises(ValueError, jobs.add.enqueue, "x" * (1 << 20))
        expect.assertRaises(
            ValueError, jobs.add.using(run_after=timezone.now().replace(1960, 1, 1)).enqueue, 1
        )
        expect.assertRaisesRegex(TypeError, r"args\[0\] has a key of type int", jobs.echo.enqueue, {1: 2})

    class ApplicationTest(TestCase):
        databases = "__all__"

        def runTest(self):  # noqa: N802
            with self.captureOnCommitCallbacks(execute=True):
                result = jobs.add.enqueue(1)
            assert exists(result.id)

    assert unittest.TextTestRunner().run(unittest.TestSuite([ApplicationTest()])).wasSuccessful()


def check_async_calls():
    with transaction.atomic():
        committed = async_to_sync(jobs.add.aenqueue)(1)
        with suppress(KeyError), transaction.atomic():
            rolled_back = async_to_sync(jobs.add.aenqueue)(1)
            raise KeyError
        assert not exists(committed.id)
    assert exists(committed.id) and not exists(rolled_back.id)

    async def call_with_transaction(context):
        async with context:
            block = transaction.atomic()
            assert exists((await jobs.add.aenqueue(1)).id)
            await sync_to_async(block.__enter__)()
            assert not exists((deferred := await jobs.add.aenqueue(1)).id)
            await sync_to_async(block.__exit__)(None, None, None)
            assert exists(deferred.id)

    async_to_sync(call_with_transaction)(nullcontext())
    with transaction.atomic():  # The transaction of another thread is irrelevant.
        for context in (nullcontext(), ThreadSensitiveContext()):
            asyncio.run(call_with_transaction(context))

    async def call(silent):
        loop, backend = asyncio.get_running_loop(), task_backends["default"]
        loop.set_default_executor(executor := ThreadPoolExecutor())
        executor.shutdown()
        result = await jobs.add.aenqueue(2, 3)
        assert result.enqueued_at and ("enqueued", "READY") in read_signals(result)
        while not result.is_finished:
            await asyncio.sleep(0.05)
            await result.arefresh()
        assert (await jobs.add.aget_result(result.id)).return_value == 5
        with TestCase().assertRaises(TaskResultDoesNotExist):
            await backend.aget_result("x:default")

        # Django's thread stays available while calls wait for a peer that never responds.
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with patch.dict(backend.connection, endpoints=address):
            starts = partial(backend.aenqueue, jobs.add, [1], {}), partial(backend.aget_result, result.id)
            calls = [asyncio.create_task(start()) for start in starts * 20]
            with (await loop.sock_accept(silent))[0]:
                assert await ContentType.objects.acount()
                assert not any(one.done() for one in calls)
                await sync_to_async(backend.client.close)()
                errors = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(error, Z4Error) for error in errors), errors

    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        asyncio.run(call(silent))


def check_other_versions():
    client = task_backends["default"].client

    def create(path, **call):
        return client.create("django.default", metadata={"task": path}, payload=json.dumps(call).encode())

    for cause, task_id in {
        "added": create("jobs.added"),
        "INSTALLED_APPS": create("unittest.__main__.main"),
        "third": create("jobs.add", args=[1], kwargs={"third": 3}),
        "first": create("jobs.add"),
        "payload format": create("jobs.add", args=[1], encrypted="..."),
        "language": create("jobs.decorated", args=["!"], kwargs={"language": "de"}),
    }.items():
        deadline_s = time.monotonic() + HANG_TIMEOUT_S
        while (task := client.get("django.default", task_id)).events[-1].kind != "snoozed":
            assert time.monotonic() < deadline_s, task
            time.sleep(0.05)
        assert cause in task.events[-1].detail and task.attempts == 0, task
        client.cancel("django.default", task_id)
    assert client.wait("django.default", create("former.plus", args=[1, 2]), timeout=HANG_TIMEOUT_S) == b"3"
    assert finish(jobs.decorated.enqueue("!")).return_value == "session!"
    assert finish(jobs.decorated.enqueue(1)).status == "FAILED"


def check_stored_names():
    backend, expect = task_backends["default"], TestCase()
    module = "django.contrib.contenttypes.views"
    for path in ("this.x", "unittest.__main__.x", "z4sql.contrib.django.__init__.x", f"{module}.x", ""):
        task_id = backend.client.create("django.unserved", metadata={"task": path})
        before = set(sys.modules)
        expect.assertRaises(ImportError, backend.get_result, f"{task_id}:unserved")
        assert (path.removesuffix(".x") in sys.modules.keys() - before) == path.startswith(module), path
    error = finish(jobs.fail_with_foreign_class.enqueue()).errors[-1]
    assert (error.exception_class_path, error.exception_class) == ("this.Forged", TaskFailed)
    assert "this" not in sys.modules


def check_outage():
    backend, expect = task_backends["default"], TestCase()
    with (
        Client("127.0.0.1:1", rpc_timeout=0.2) as unreachable,
        patch.object(type(backend), "client", unreachable),
        expect.assertLogs("z4.django") as log,
        expect.assertRaises(Z4Error),
        transaction.atomic(),
    ):
        lost = [jobs.add.enqueue(number) for number in range(3)]
    assert all(result.id in line for result, line in zip(lost, log.output, strict=True))


call_command("migrate", verbosity=0)
task_backends["default"].client.namespaces.set("django.default", min_backoff=timedelta(0))
task_backends["default"].client.create("django.removed")
timed_out = time_out_every_attempt()
waiting = jobs.add.using(priority=-5).enqueue(0), jobs.add.using(priority=50).enqueue(0)
with subprocess.Popen(
    [sys.executable, "-m", "django", "z4_worker", "--concurrency=1", *sys.argv[1:]]
) as worker:
    try:
        check_priorities(*waiting)
        check_results()
        check_naive_times()
        check_long_queue_names()
        check_failures()
        check_timeouts(timed_out)
        check_transactions()
        check_several_databases()
        check_commit_callbacks()
        check_async_calls()
        check_other_versions()
        check_stored_names()
        check_outage()
    finally:
        worker.terminate()
assert worker.returncode == 0
