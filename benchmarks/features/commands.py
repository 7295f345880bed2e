"""The rows of ``z4t`` and ``z4``. The time of a command includes its start."""

import json
from pathlib import Path

from benchmarks.features.calls import store_tasks
from benchmarks.features.inputs import build_tasks
from benchmarks.features.trial import Z4, Z4T, Trial
from z4sql.testing.ports import free_ports


def run_python(trial: Trial, code: str) -> None:
    trial.time_program(1, "-c", code)


def start_z4t(trial: Trial) -> None:
    assert "peer1" in trial.time_program(1, *Z4T, "info")


def start_dev(trial: Trial) -> None:
    port, sql_port = free_ports(2)
    with trial.time(1, only_programs=True):
        output = trial.run_program(*Z4, "dev", f"--port={port}", f"--sql-port={sql_port}", until="is ready")
    assert "is ready" in output


def produce(trial: Trial) -> None:
    path = trial.directory / "tasks.jsonl"
    lines = [json.dumps({"payload": json.loads(task.payload)}) for task in build_tasks(trial)]
    path.write_text("\n".join(lines))

    trial.time_program(trial.size, *Z4T, "produce", str(path), "-ns", trial.namespace)
    trial.check_tasks(scheduled=trial.size)


def list_tasks(trial: Trial) -> None:
    task_ids = store_tasks(trial)
    output = trial.time_program(trial.size, *Z4T, "task", "list", trial.namespace, "--all")
    assert set(output.split()) >= set(task_ids)


def export(trial: Trial, suffix: str) -> None:
    store_tasks(trial)
    path = trial.directory / f"{trial.namespace}.{suffix}"
    trial.time_program(trial.size, *Z4T, "export", trial.namespace, str(path))

    count = _count_parquet_rows([path]) if suffix == "parquet" else len(path.read_text().splitlines())
    assert count == trial.size


def consume(trial: Trial, *options: str) -> None:
    store_tasks(trial)
    trial.time_program(trial.size, *Z4T, "consume", trial.namespace, f"--count={trial.size}", *options)
    trial.check_tasks(done=trial.size)


def cancel_ids(trial: Trial) -> None:
    task_ids = store_tasks(trial)
    trial.time_program(trial.size, *Z4T, "task", "cancel", trial.namespace, *task_ids)
    trial.check_tasks(canceled=trial.size)


def redrive_ids(trial: Trial) -> None:
    task_ids = _store_canceled_tasks(trial)
    trial.time_program(trial.size, *Z4T, "dead", "redrive", trial.namespace, *task_ids)
    trial.check_tasks(scheduled=trial.size)


def redrive_all(trial: Trial) -> None:
    _store_canceled_tasks(trial)
    selection = ["--all", "--state=canceled", "--yes"]
    trial.time_program(trial.size, *Z4T, "dead", "redrive", trial.namespace, *selection)
    trial.check_tasks(scheduled=trial.size)


def purge(trial: Trial) -> None:
    store_tasks(trial)
    trial.time_program(trial.size, *Z4T, "namespace", "purge", trial.namespace, "--yes")
    trial.check_tasks()


def archive(trial: Trial) -> None:
    _store_canceled_tasks(trial)
    location = trial.directory / trial.namespace
    trial.time_program(trial.size, *Z4, "archive", trial.namespace, "--once", "--to", str(location))
    assert _count_parquet_rows(list(location.rglob("*.parquet"))) == trial.size


def back_up(trial: Trial) -> None:
    _fill_cluster(trial)
    trial.time_program(trial.size, *Z4T, "backup", "tasks.backup")
    trial.run_program(*Z4T, "backup", "verify", "tasks.backup")


def restore(trial: Trial) -> None:
    _fill_cluster(trial)
    trial.run_program(*Z4T, "backup", "tasks.backup")

    directories = [f"--db-data-dir={trial.namespace}/db", f"--peer-data-dir={trial.namespace}/peer"]
    trial.time_program(trial.size, *Z4, "restore", "tasks.backup", *directories)
    assert any(trial.directory.glob(f"{trial.namespace}/db/*"))


def _fill_cluster(trial: Trial) -> None:
    """Add tasks until the cluster has `trial.size`."""
    stored = sum(sum(namespace.tasks.values()) for namespace in trial.client.namespaces.list())
    assert stored <= trial.size, "this row needs a section of its own"
    trial.client.create_many(build_tasks(trial)[stored:])


def _store_canceled_tasks(trial: Trial) -> list[str]:
    task_ids = store_tasks(trial)
    trial.client.change_tasks(trial.namespace, "cancel")
    return task_ids


def _count_parquet_rows(paths: list[Path]) -> int:
    # At the top of the module, this import would add to the memory of every row.
    from pyarrow import parquet

    return sum(parquet.read_metadata(path).num_rows for path in paths)
