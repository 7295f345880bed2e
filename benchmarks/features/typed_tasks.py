"""The rows of typed tasks: the encoding of arguments, and ``z4-worker`` with its defaults."""

import json
from collections import Counter
from typing import Any

from pydantic import TypeAdapter

from benchmarks.features import shop
from benchmarks.features.inputs import BuildOptions, BuildValue, build_models, draw_numbers, without_options
from benchmarks.features.trial import TIMEOUT_S, Trial
from z4sql.app import TaskFunction

Function = TaskFunction[..., Any, Any]

_WORKER = ("-m", "z4sql.app")


def dump_and_load(trial: Trial, annotation: Any, build: BuildValue) -> None:
    adapter = TypeAdapter(annotation)
    values = [build(trial.random, trial.size) for _ in trial.scale(100)]
    assert trial.time_calls(lambda value: adapter.validate_json(adapter.dump_json(value)), values) == values


def prepare(trial: Trial, function: Function, build: BuildValue) -> None:
    values = [build(trial.random, trial.size) for _ in trial.scale(50)]
    prepared = trial.time_calls(function.prepare, values)

    assert len({call.task.payload for call in prepared}) == len(values)
    with shop.app.capture():
        assert function.enqueue(values[0]).wait() == trial.size


def prepare_and_create(trial: Trial) -> None:
    namespaces = [shop.run_in_thread.namespace]
    expected = trial.count_tasks(namespaces) + Counter(scheduled=trial.size)
    with trial.time(trial.size):
        tasks = [shop.run_in_thread.prepare(number).task for number in draw_numbers(trial, trial.size)]
        trial.client.create_many(tasks)
    assert trial.count_tasks(namespaces) == expected


def run_backlog(
    trial: Trial, function: Function, build_options: BuildOptions = without_options, state: str = "done"
) -> None:
    _start_worker(trial, function)
    numbers = draw_numbers(trial, 1 + trial.size)
    tasks = [function.using(**build_options(number)).prepare(number).task for number in numbers]
    trial.time_backlog(tasks, state=state)


def run_with_values(trial: Trial, function: Function, build: BuildValue) -> None:
    _start_worker(trial, function)
    task = function.prepare(build(trial.random, trial.size)).task
    task_ids = trial.time_backlog([task for _ in trial.scale(150)])
    assert function.get_handle(task_ids[-1]).wait() == trial.size


def run_steps(trial: Trial) -> None:
    _start_worker(trial, shop.run_steps)
    tasks = [shop.run_steps.prepare(trial.size).task for _ in trial.scale(11)]
    task_ids = trial.time_backlog(tasks, items=trial.size * (len(tasks) - 1))
    assert shop.run_steps.get_handle(task_ids[-1]).wait() == trial.size


def run_many_functions(trial: Trial) -> None:
    trial.start_worker(*_WORKER, f"{shop.__name__}:wide{trial.size}")
    functions = list(shop.build_wide_app(trial.size).functions.values())
    trial.time_backlog([trial.random.choice(functions).prepare().task for _ in trial.scale(1_000)])


def start_worker(trial: Trial) -> None:
    with trial.time(1, only_programs=True):
        output = trial.run_program(*_WORKER, f"{shop.__name__}:wide{trial.size}", until="worker_started")
    assert "worker_started" in output


def run_whole_tasks(trial: Trial) -> None:
    """Time the producer and the worker of tasks with models."""
    _start_worker(trial, shop.take_models)
    values = [build_models(trial.random, trial.size) for _ in trial.scale(50)]
    shop.take_models.enqueue(values[0]).wait(TIMEOUT_S)

    with trial.time(len(values)):
        handles = [shop.take_models.enqueue(value) for value in values]
        handles[-1].wait(TIMEOUT_S)
    assert {handle.wait(TIMEOUT_S) for handle in handles} == {trial.size}


def enqueue_and_wait(trial: Trial) -> None:
    _start_worker(trial, shop.run_in_thread)

    def call(number: int) -> object:
        handle = shop.run_in_thread.enqueue(number)
        handle.wait(TIMEOUT_S)
        return handle

    call(0)
    numbers = draw_numbers(trial, trial.size)
    task = trial.time_calls(call, numbers)[-1].get()
    assert (task.state, json.loads(task.payload)) == ("done", {"number": numbers[-1]})


def _start_worker(trial: Trial, function: Function) -> None:
    trial.start_worker(*_WORKER, f"{shop.__name__}:app", "--only", function.__name__)
