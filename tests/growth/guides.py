"""The recipes of the guides on reminders and Celery, and idle workers. The code is taken from the guides."""

import os
import re
import shlex
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest

from tests.cli.runner import run_cli
from tests.documents.pages import DOCS, Page
from tests.growth.counted_cluster import CELERY, DAY, NEXT_WEEK, REMINDERS, CountedCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.proto.rpcs import Rpc

_REMINDERS, _RECIPES, _CELERY, _DJANGO = (
    Page(DOCS / "how-to" / f"{name}.md")
    for name in ("delay-move-and-cancel-tasks", "reminder-recipes", "run-celery-on-z4", "use-django")
)
_NORA = "nora@example.com"
_REVOKE = """
import time
from tasks import app
send_welcome.apply_async(["bo@example.com"], task_id="visit-8", eta=due).revoke()
while any(app.AsyncResult(task_id).state != "REVOKED" for task_id in ("visit-7", "visit-8")):
    time.sleep(0.1)
"""


def _find_block(page: Page, text: str) -> str:
    return next(block.code for block in page.blocks if text in block.code)


def _run_to_end(z4: CountedCluster, *arguments: str) -> None:
    with z4.run_python(*arguments) as process:
        assert process.wait(HANG_TIMEOUT_S) == 0


@contextmanager
def _run_reminder_examples(z4: CountedCluster) -> Iterator[Any]:
    """Create, find, move and cancel a reminder, and yield the module of the guide's functions."""
    module: Any = ModuleType("clinic")
    with pytest.MonkeyPatch.context() as changes:
        changes.setenv("Z4_ENDPOINT", z4.address)
        changes.setitem(sys.modules, "clinic", module)

        # The reminder with a short delay needs a worker.
        tutorial = [block for block in _REMINDERS.find_examples("python") if "delay=" not in block.code]
        _, *recipes = _RECIPES.find_file_blocks("clinic.py")
        with z4.measure():
            for block in tutorial + recipes:
                exec(compile(block.source, "clinic.py", "exec", dont_inherit=True), vars(module))  # noqa: S102
        with closing(module.app.client):
            yield module


def manage_reminders(z4: CountedCluster) -> None:
    with _run_reminder_examples(z4) as clinic:
        with z4.measure():
            clinic.backfill(clinic.Visit(number, _NORA, NEXT_WEEK + DAY) for number in range(3))
        with z4.measure():
            assert len(z4.query(_find_block(_REMINDERS, "FROM search"))) == 4
        mistake = f"BETWEEN '{z4.clock.now():%F %T.%f}' AND '{NEXT_WEEK:%F}'"
        with z4.measure():
            assert clinic.close_account(_NORA) == 3
        with z4.measure():
            found = z4.query(re.sub("BETWEEN '.*'", mistake, _find_block(_RECIPES, "finished_at BETWEEN")))
            assert len(found) >= 3
        for command in (
            ["task", "redrive", *(row[0] for row in found[:3])],
            shlex.split(_find_block(_RECIPES, "z4t task cancel"))[1:],
        ):
            with z4.measure():
                run_cli("z4t", *command).check_returncode()


def run_celery(z4: CountedCluster) -> None:
    """Measure an idle worker, and then the recipes with the results that the worker stores for them."""
    (z4.directory / "tasks.py").write_text(_find_block(_CELERY, "app = Celery("))
    (z4.directory / "beat.py").write_text(_find_block(_CELERY, 'App("beat")'))
    with z4.run_python("-m", "celery", "-A", "tasks", "worker", "--pool=solo", "--without-mingle"):
        # The first worker of a queue examines all of its finished tasks once.
        wait_for(lambda: any("endings/" in one.key and any(one.value) for one in z4.client.keys.list()))
        with z4.measure(polls=True):
            z4.wait_for_calls(Rpc.READ_FINISHED, 3)
        with z4.measure(polls=True):
            recipes = (_find_block(_CELERY, text) for text in ("result.get(", "z4.cancel("))
            _run_to_end(z4, "-c", "".join(["import beat\nbeat.greet_the_team()\n", *recipes, _REVOKE]))
    wait_for(lambda: not z4.client.namespaces.consumers(CELERY))


def find_and_redrive_dead_celery_task(z4: CountedCluster) -> None:
    (task_id,) = z4.create_dead(1, CELERY)
    with z4.measure():
        assert [row[0] for row in z4.query(_find_block(_CELERY, "state = 'dead'"))] == [task_id]
    with z4.measure(), patch.dict(os.environ, Z4_ENDPOINT=z4.address):
        run_cli("z4t", "dead", "redrive", CELERY, task_id).check_returncode()
    z4.finish(1, CELERY)


def idle_typed_worker(z4: CountedCluster) -> None:
    (z4.directory / "clinic.py").write_text(_find_block(_REMINDERS, 'App("clinic")'))
    with z4.measure(polls=True), z4.run_python("-m", "z4sql.app", "clinic:app") as worker:
        z4.wait_for_calls(Rpc.CONSUME)
        z4.wait_for_calls(Rpc.LIST_NAMESPACES, 2)
        worker.terminate()
        assert worker.wait(HANG_TIMEOUT_S) == 0


def idle_django_worker(z4: CountedCluster) -> None:
    settings = "SECRET_KEY = 'test'\nINSTALLED_APPS = []\n" + _find_block(_DJANGO, "INSTALLED_APPS +=")
    (z4.directory / "settings.py").write_text(settings)
    with z4.measure(polls=True):
        _run_to_end(z4, "-m", "django", "z4_worker", "--settings=settings", "--burst")


def idle_low_level_worker(z4: CountedCluster) -> None:
    program = f"""
from z4sql.client import Worker
worker = Worker(burst=True)
worker.handler({REMINDERS!r})(lambda task: None)
worker.run()
"""
    with z4.measure(polls=True):
        _run_to_end(z4, "-c", program)
