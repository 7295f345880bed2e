"""The rows of ``--where``, ``z4t task update`` and ``z4-worker --check``, with their baselines."""

import json

from benchmarks.features import repair_scripts, shop
from benchmarks.features.calls import store_tasks
from benchmarks.features.inputs import build_models
from benchmarks.features.trial import Z4T, Trial
from z4sql.client import NewTask

_SCRIPTS = ("-m", repair_scripts.__name__)
_CONDITION = "payload_json->>'$.email' LIKE '%@example.com'"
_CHANGES = {"cancel": "cancel", "delete": "purge", "run-now": "run_now", "redrive": "redrive"}


def change_where(trial: Trial, command: str) -> None:
    state = _store_selection(trial, command)
    flags = ["--state", state] if command == "redrive" else []
    output = trial.time_program(
        trial.size, *Z4T, "task", command, trial.namespace, "--where", _CONDITION, "--yes", *flags
    )
    assert f"{trial.size} tasks were" in output


def query_and_change(trial: Trial, command: str) -> None:
    state = _store_selection(trial, command)
    arguments = (trial.namespace, _CHANGES[command], state, _CONDITION)
    assert int(trial.time_program(trial.size, *_SCRIPTS, "change_selected", *arguments)) == trial.size


def read_where(trial: Trial, *command: str) -> None:
    _store_selection(trial)
    output = trial.time_program(trial.size, *Z4T, *command, "--where", _CONDITION, "-o=json", trial.namespace)
    assert output.count('"deliver_at"') == trial.size


def _store_selection(trial: Trial, command: str = "") -> str:
    """Store tasks that `command` can change, wait until SQL has them, and return their state."""
    store_tasks(trial)
    state = "scheduled"
    if command == "redrive":
        trial.client.change_tasks(trial.namespace, "cancel")
        state = "canceled"

    trial.run_program(*Z4T, "task", "list", trial.namespace, "--where", "attempts > 0", "--timeout=2m")
    return state


def update(trial: Trial, is_baseline: bool) -> None:
    store_tasks(trial)
    path = trial.directory / "edited.jsonl"
    trial.run_program(*Z4T, "export", trial.namespace, str(path))
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    path.write_text("\n".join(json.dumps(line | {"payload": f"{line['payload']} "}) for line in lines))

    program = (*_SCRIPTS, "update_payloads", trial.namespace) if is_baseline else (*Z4T, "task", "update")
    trial.time_program(trial.size, *program, str(path))

    tasks = trial.client.list(trial.namespace, with_payload=True)
    assert sum(task.payload.endswith(b" ") for task in tasks) == trial.size


def check(trial: Trial, is_baseline: bool) -> None:
    namespace = shop.take_models.namespace
    payloads = [shop.take_models.prepare(build_models(trial.random, 3)).task.payload for _ in range(10)]
    trial.client.create_many(
        [NewTask(namespace, payload=trial.random.choice(payloads)) for _ in range(trial.size)]
    )

    if is_baseline:
        output = trial.time_program(trial.size, *_SCRIPTS, "decode_export", namespace, "tasks.jsonl")
    else:
        output = trial.time_program(trial.size, "-m", "z4sql.app", shop.__name__, "--check")
    assert str(trial.size) in output.split()
    trial.client.change_tasks(namespace, "purge")
