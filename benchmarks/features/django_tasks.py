"""The rows of Django's task framework. The size is the number of dictionaries in the argument."""

import os
from typing import Any

from benchmarks.features import django_project
from benchmarks.features.inputs import build_plain
from benchmarks.features.trial import Trial
from z4sql.client import NewTask


def enqueue(trial: Trial) -> None:
    task = _load_task()
    values = _build_values(trial)
    results = trial.time_calls(task.enqueue, values)
    assert task.get_result(results[-1].id).args == [values[-1]]


def get_result(trial: Trial) -> None:
    task = _load_task()
    values = _build_values(trial)
    result_ids = [task.enqueue(value).id for value in values]
    results = trial.time_calls(task.get_result, result_ids)
    assert [result.args for result in results] == [[value] for value in values]


def run_backlog(trial: Trial) -> None:
    task = _load_task()
    trial.start_worker("-m", "django", "z4_worker", "default")

    # The backlog consists of copies of a task that Django has enqueued.
    task.using(queue_name="default").enqueue(build_plain(trial.random, trial.size))
    *_, original = trial.client.list("django.default", with_payload=True)
    trial.wait_for_task(original.namespace, original.id)
    copy = NewTask(original.namespace, payload=original.payload, metadata=original.metadata)

    task_ids = trial.time_backlog([copy for _ in trial.scale(100)])
    assert trial.client.wait(copy.namespace, task_ids[-1]) == str(trial.size).encode()


def _build_values(trial: Trial) -> list[Any]:
    return [build_plain(trial.random, trial.size) for _ in trial.scale(40)]


def _load_task() -> Any:
    # At the top of the module, these imports would add to the memory of every row.
    import django

    os.environ["DJANGO_SETTINGS_MODULE"] = f"{django_project.__name__}.settings"
    django.setup()
    from benchmarks.features.django_project.tasks import count_items

    return count_items.using(queue_name="unserved")
