"""Uses Django's public task API against a z4 peer and a real ``z4_worker`` process."""

import subprocess
import sys
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import django

django.setup()

import jobs  # noqa: E402
from django.contrib.contenttypes.models import ContentType  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from django.utils import timezone  # noqa: E402

from z4sql.contrib.django.framework import TaskResultDoesNotExist, task_backends  # noqa: E402


def finish(result):
    deadline_s = time.monotonic() + 120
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
    assert not any(map(exists, ["", "nonsense", "x:default", f"{'0' * 32}:default", f"{'0' * 32}:*"]))
    run_after = timezone.now() + timedelta(seconds=1)
    assert finish(jobs.add.using(run_after=run_after).enqueue(0)).started_at >= run_after


def check_failures():
    recovered, failed, oversized = jobs.fail.enqueue(1), jobs.fail.enqueue(9), jobs.return_too_much.enqueue()
    assert finish(recovered).return_value == 2
    assert [error.exception_class for error in recovered.errors] == [KeyError]
    assert finish(failed).status == "FAILED" and failed.attempts == 2
    assert [error.exception_class for error in failed.errors] == [KeyError, KeyError]
    assert "jobs.py" in failed.errors[-1].traceback and "attempt 2" in failed.errors[-1].traceback
    assert read_signals(failed)[-1] == ("finished", "FAILED")
    assert finish(oversized).status == "FAILED" and oversized.attempts == 1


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


call_command("migrate", verbosity=0)
task_backends["default"].client.namespaces.set("django.default", min_backoff=timedelta(0))
waiting = jobs.add.using(priority=-5).enqueue(0), jobs.add.using(priority=50).enqueue(0)
with subprocess.Popen(
    [sys.executable, "-m", "django", "z4_worker", "--concurrency=1", *sys.argv[1:]]
) as worker:
    try:
        check_priorities(*waiting)
        check_results()
        check_failures()
        check_transactions()
    finally:
        worker.terminate()
assert worker.returncode == 0
