"""Operations on a few tasks or schedules, among the unrelated data of their namespace."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import islice
from queue import SimpleQueue
from typing import Any

import grpc

from tests.growth.counted_cluster import DAY, DJANGO, NEXT_WEEK, REMINDERS, CountedCluster
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import NewTask
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_WEEK_S = 7 * 86_400


@contextmanager
def _open_stream(z4: CountedCluster, rpc: Rpc, *messages: Any) -> Iterator[Iterator[bytes]]:
    requests = SimpleQueue[bytes | None]()
    for message in messages:
        requests.put(message.SerializeToString())
    with grpc.insecure_channel(z4.address) as channel:
        try:
            yield channel.stream_stream(rpc)(iter(requests.get, None), HANG_TIMEOUT_S, [("queue", REMINDERS)])
        finally:
            requests.put(None)


def create(z4: CountedCluster, rpc: Rpc) -> None:
    one = pb.CreateTaskRequest(namespace=REMINDERS, tts_seconds=_WEEK_S, unique_key=z4.choose_name())
    request: Any = pb.CreateTasksRequest(tasks=[one]) if "CreateTasks" in rpc else one
    if "Push" in rpc:
        request = pb.PushTaskRequest(queue=REMINDERS, tts_seconds=_WEEK_S)
    before = z4.client.namespaces.get(REMINDERS).tasks["scheduled"]
    with z4.measure(polls=True), grpc.insecure_channel(z4.address) as channel:
        assert list(channel.stream_stream(rpc)(iter([request.SerializeToString()]), HANG_TIMEOUT_S))
        wait_for(lambda: z4.client.namespaces.get(REMINDERS).tasks["scheduled"] > before)


def get_task(z4: CountedCluster) -> None:
    name = z4.choose_name()
    z4.create(group=name)
    (task_id,) = z4.create(1, group=name, unique_key=name)
    with z4.measure():
        assert z4.client.get(REMINDERS, task_id).blocked_by
        assert z4.client.get(REMINDERS, unique_key=name).id == task_id
        z4.call(Rpc.GET, reference={"queue": REMINDERS, "task_id": task_id})
        z4.call(Rpc.WAIT_TASK, namespace=REMINDERS, task_id=task_id, wait_ms=1)


def change_task(z4: CountedCluster) -> None:
    client, (first, second) = z4.client, z4.create(2, group=z4.choose_name())
    with z4.measure():
        client.reschedule(REMINDERS, first, NEXT_WEEK - DAY)
        client.update(REMINDERS, first, payload=b'{"email": "new"}')
        z4.wait_for_index()
        for change in (client.cancel, client.redrive, client.run_now, client.delete):
            change(REMINDERS, first)
        z4.call(Rpc.DELETE, reference={"queue": REMINDERS, "task_id": second})


def select_and_change(z4: CountedCluster, selector: str) -> None:
    """List three tasks, and apply each bulk change to them."""
    client, name, due = z4.client, z4.choose_name(), NEXT_WEEK - 2 * DAY
    ids = z4.create(deliver_at=due, metadata={"customer": name}, group=name)
    selections: dict[str, Any] = {
        "ids": {"task_ids": ids},
        "metadata": {"metadata": {"customer": name}},
        "time": {"deliver_from": due, "deliver_to": due + timedelta(seconds=1)},
    }
    selection = selections[selector]
    with z4.measure():
        assert selector == "ids" or len(list(client.list(REMINDERS, **selection))) == 3
        assert client.change_tasks(REMINDERS, "cancel", dry_run=True, **selection) == 3
        for change in ("cancel", "redrive", "run_now", "purge"):
            assert client.change_tasks(REMINDERS, change, states="all", **selection) == 3


def list_first_page(z4: CountedCluster) -> None:
    with z4.measure():
        assert len(z4.call(Rpc.LIST_TASKS, namespace=REMINDERS, page_size=10)["tasks"]) == 10


def list_by_name_or_state(z4: CountedCluster) -> None:
    (task_id,) = z4.create(1, DJANGO, metadata={"task": "report"})
    z4.client.cancel(DJANGO, task_id)
    selections: list[Any] = [{"task_name": "report"}, {"states": ["canceled"]}]
    for selection in selections:
        with z4.measure():
            assert [task.id for task in z4.client.list(DJANGO, **selection)] == [task_id]


def redrive_by_error(z4: CountedCluster) -> None:
    ids = z4.create(deliver_at=None)
    z4.finish(3, error="ValueError: no such visit")
    error = z4.client.get(REMINDERS, ids[0]).error_fingerprint
    with z4.measure():
        assert len(list(z4.client.list(REMINDERS, states=["dead"], error_fingerprint=error))) == 3
        assert z4.client.change_tasks(REMINDERS, "redrive", error_fingerprint=error) == 3
    z4.finish(3)


def redrive_dead(z4: CountedCluster) -> None:
    z4.create_dead(3, DJANGO)
    with z4.measure():
        assert len(list(z4.client.list(DJANGO, states=["dead"]))) == 3
        assert z4.client.change_tasks(DJANGO, "redrive", dry_run=True) == 3
        assert z4.client.change_tasks(DJANGO, "redrive") == 3
    z4.finish(3, DJANGO)


def cancel_batch(z4: CountedCluster) -> None:
    z4.create(batch=(name := z4.choose_name()))
    z4.create(1, after_batch=name)
    with z4.measure():
        assert z4.client.cancel_batch(REMINDERS, name, cancel_callbacks=True) == 4


def lease_and_settle(z4: CountedCluster) -> None:
    name = z4.choose_name()
    members = [NewTask(REMINDERS, group=name, batch=name)] * 2
    with z4.measure():
        z4.create_all([*members, NewTask(REMINDERS, after_batch=name, priority=1)])
        z4.finish(3)
        z4.create_dead(1, limit_key=name)


def consume(z4: CountedCluster) -> None:
    z4.create(deliver_at=None)
    with z4.measure(), z4.client.consume(REMINDERS, limit=3) as tasks:
        for task in islice(tasks, 3):
            task.ack()


def pull(z4: CountedCluster, rpc: Rpc) -> None:
    (task_id,) = z4.create(1, deliver_at=None)
    start = [pb.StreamTasksRequest(namespace=REMINDERS)] if rpc is Rpc.GET_TASK_STREAM else []
    with z4.measure(), _open_stream(z4, rpc, *start) as tasks:
        assert pb.Task.FromString(next(tasks)).id == task_id
        z4.client.delete(REMINDERS, task_id)
    wait_for(lambda: not z4.client.namespaces.consumers(REMINDERS))


def expire(z4: CountedCluster) -> None:
    with z4.measure(polls=True):
        (task_id,) = z4.create(
            1, deliver_at=None, expire_at=z4.clock.now() + timedelta(seconds=HANG_TIMEOUT_S)
        )
        z4.clock.advance(seconds=HANG_TIMEOUT_S)
        wait_for(lambda: z4.client.get(REMINDERS, task_id).state == "expired")


def manage_schedule(z4: CountedCluster) -> None:
    schedules, name = z4.client.schedules, z4.choose_name()
    with z4.measure():
        schedules.set(REMINDERS, name=name, cron="0 9 * * *", first_day=NEXT_WEEK.date())
        for call in (schedules.get, schedules.pause, schedules.resume, schedules.run_now, schedules.delete):
            call(REMINDERS, name)
        assert len(z4.call(Rpc.LIST_SCHEDULES, namespace=REMINDERS, page_size=10)["schedules"]) == 10
        z4.finish(1)


def fire_schedule(z4: CountedCluster) -> None:
    schedules, name = z4.client.schedules, z4.choose_name()
    with z4.measure(polls=True):
        schedules.set(REMINDERS, name=name, every=1, overlap="skip")
        wait_for(lambda: schedules.get(REMINDERS, name).tasks)
        schedules.delete(REMINDERS, name)
    z4.finish(1)


def manage_namespace(z4: CountedCluster) -> None:
    with z4.measure():
        z4.call(Rpc.LIST_NAMESPACES)
        for paused in (True, False):
            z4.call(Rpc.UPDATE_NAMESPACE, namespace=REMINDERS, paused=paused)
        z4.call(Rpc.SET_LIMIT, namespace=REMINDERS, limit_key=z4.choose_name(), max_concurrency=1)
        for rpc in (Rpc.GET_NAMESPACE, Rpc.LIST_LIMITS, Rpc.LIST_QUOTAS):
            z4.call(rpc, namespace=REMINDERS)
        z4.call(Rpc.GET_ROWS, namespace=REMINDERS, table="leases")


def archive(z4: CountedCluster) -> None:
    with z4.measure():
        page = z4.call(Rpc.READ_FINISHED, namespace=REMINDERS, page_size=10)
        z4.call(Rpc.CONFIRM_FINISHED, namespace=REMINDERS, after=page["after"])
        z4.call(Rpc.SET_ARCHIVE, archive={"namespace": REMINDERS, "location": "/z4", "after": page["after"]})
        revision = z4.call(Rpc.GET_ARCHIVE, namespace=REMINDERS)["revision"]
        z4.call(Rpc.SET_ARCHIVE, archive={"namespace": REMINDERS, "revision": revision})


def explain(z4: CountedCluster) -> None:
    waiting, moved, canceled, deleted = z4.create(4)
    z4.client.reschedule(REMINDERS, moved, NEXT_WEEK + DAY)
    z4.client.cancel(REMINDERS, canceled)
    z4.client.delete(REMINDERS, deleted)
    (done,) = z4.create(1, deliver_at=None)
    z4.finish(1)
    (dead,) = z4.create_dead(1)
    phrases = {waiting: "not due", moved: "Before that", canceled: "was canceled", deleted: "was deleted"}
    for task_id, phrase in (phrases | {done: "completed", dead: "dead since"}).items():
        with z4.measure():
            assert phrase in str(z4.send(f"/v1/explain?namespace={REMINDERS}&task_id={task_id}")["lines"])
