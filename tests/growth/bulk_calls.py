"""Operations whose number of tasks or schedules is proportional to the scale of their cluster."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.growth.counted_cluster import NEXT_WEEK, REMINDERS, CountedCluster
from tests.waiting import wait_for
from z4sql.client import NewTask
from z4sql.proto.rpcs import Rpc

_CUSTOMER = {"customer": "ada"}


@contextmanager
def _fill_namespace(z4: CountedCluster, tasks: int = 200, **options: Any) -> Iterator[tuple[str, list[str]]]:
    """Yield a temporary namespace and its IDs. It has ``tasks`` for each unit of scale, in ten groups."""
    name, options = z4.choose_name(), {"deliver_at": NEXT_WEEK, "metadata": _CUSTOMER, **options}
    new = [NewTask(name, **{"group": f"g{number % 10}", **options}) for number in range(tasks * z4.scale)]
    try:
        yield name, z4.create_all(new)
    finally:
        z4.client.namespaces.delete(name)


def cancel_and_redrive(z4: CountedCluster, selector: str) -> None:
    with _fill_namespace(z4) as (name, ids):
        selections: dict[str, Any] = {
            "ids": {"task_ids": ids},
            "metadata": {"metadata": _CUSTOMER},
            "all": {},
        }
        for change in ("cancel", "redrive"):
            with z4.measure():
                assert z4.client.change_tasks(name, change, states="all", **selections[selector]) == len(ids)


def purge_by_ids(z4: CountedCluster) -> None:
    with _fill_namespace(z4, group="") as (name, ids):
        z4.client.namespaces.set(name, max_concurrency=1)
        with z4.measure():
            assert z4.client.change_tasks(name, "purge", task_ids=ids) == len(ids)


def cancel_batch(z4: CountedCluster) -> None:
    with _fill_namespace(z4, 110, batch="all") as (name, ids), z4.measure():
        assert z4.client.cancel_batch(name, "all") == len(ids)


def list_and_redrive_dead(z4: CountedCluster) -> None:
    with _fill_namespace(z4, group="", deliver_at=None) as (name, ids):
        z4.finish(len(ids), name, error="OSError")
        selections: list[Any] = [{}, {"metadata": _CUSTOMER}, {"states": ["dead"]}]
        for selection in selections:
            with z4.measure():
                assert len(list(z4.client.list(name, page_size=50, **selection))) == len(ids)
        with z4.measure():
            assert z4.client.change_tasks(name, "redrive") == len(ids)


def list_schedules(z4: CountedCluster) -> None:
    with z4.measure():
        assert len(list(z4.client.schedules.list(REMINDERS, page_size=10))) > 100 * z4.scale


def create_and_delete_namespace(z4: CountedCluster) -> None:
    with z4.measure(), _fill_namespace(z4, group="") as (_, ids):
        assert ids


def deliver_read_and_retire(z4: CountedCluster) -> None:
    with _fill_namespace(z4, group="", deliver_at=None) as (name, ids):
        with z4.measure():
            z4.finish(len(ids), name)
        with z4.measure():
            page = {"after": ""}
            while not page.get("isEnd"):
                page = z4.call(Rpc.READ_FINISHED, namespace=name, after=page["after"], page_size=100)
        with z4.measure(polls=True):
            z4.client.namespaces.set(name, retention=1)
            wait_for(lambda: not z4.client.namespaces.get(name).tasks["done"])
