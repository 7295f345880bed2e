"""The DAG that `test_airflow.py` copies into Airflow's home. It runs only in Airflow's environment."""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

from airflow.sdk import DAG, task

HOME = Path(os.environ["AIRFLOW_HOME"])


def record_run(name: str) -> None:
    with (HOME / "runs").open("a") as runs:
        print(name, file=runs)


@task
def list_numbers() -> list[int]:
    record_run("list_numbers")
    return [1, 2, 3]


@task
def square(number: int) -> int:
    record_run(f"square({number})")
    while (HOME / "hold").exists():
        time.sleep(0.05)
    return number * number


@task(queue="reports", retries=1, retry_delay=0)
def add_up(squares: list[int], ti=None) -> int:
    record_run("add_up")
    if ti.try_number == 1:
        raise ConnectionError("the warehouse is down")
    return sum(squares)


with DAG("squares", schedule="@once", start_date=datetime(2026, 1, 1, tzinfo=UTC)):
    add_up(square.expand(number=list_numbers()))
