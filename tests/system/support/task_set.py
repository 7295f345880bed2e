"""Writes a set of tasks that has every state and every field, and both sides of each limit of a record."""

from datetime import UTC, datetime, timedelta
from itertools import product

import grpc
from google.protobuf import json_format

from tests.server.web.http_requests import send_http
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import new_token
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import MAX_PAYLOAD_BYTES, MAX_PROGRESS_BYTES, MAX_RESULT_BYTES, MAX_TRACEBACK_BYTES
from z4sql.proto.message_types import get_request_type
from z4sql.proto.rpcs import Rpc
from z4sql.tasks.formats.events import MAX_DETAIL_BYTES, MAX_EVENTS
from z4sql.tasks.formats.record import (
    MAX_LAST_ERROR_BYTES,
    MAX_LEASE_OWNER_BYTES,
    MAX_PAYLOAD_INLINE_BYTES,
    MAX_SMALL_RESULT_BYTES,
)

NAMESPACE = "doors"
USER = "ada"
TOKEN = new_token()
PAST = datetime(2020, 1, 2, 3, 4, 5, 678_901, UTC)
FUTURE = PAST.replace(year=2090)
TEXT = 'ü "\\ \U0001f600\n'
PAYLOAD_SIZES = (MAX_PAYLOAD_INLINE_BYTES, MAX_PAYLOAD_INLINE_BYTES + 1)
RESULT_SIZES = (1, MAX_SMALL_RESULT_BYTES, MAX_SMALL_RESULT_BYTES + 1, MAX_RESULT_BYTES)
_HEADERS = {
    "authorization": f"Bearer {TOKEN}",
    "z4-producer": "shop-1/checkout/1.0",
    "z4-reason": "mistake",
    "z4-reason-kind": "other",
}
_WORKER = "/2.0".rjust(MAX_LEASE_OWNER_BYTES, "w")


def call(peer, rpc, response_type, *, over_json=False, **fields):
    """Call an RPC over gRPC or JSON, without the conversions of a client."""
    request = get_request_type(rpc)(**fields)
    if over_json:
        response = send_http(peer.ports.service, rpc, json_format.MessageToDict(request), _HEADERS)
        assert response.status == 200, response.content
        return json_format.ParseDict(response.content, response_type(), ignore_unknown_fields=True)

    with grpc.insecure_channel(peer.service_address, [("grpc.enable_http_proxy", 0)]) as channel:
        send = channel.unary_unary(rpc, response_deserializer=response_type.FromString)
        return send(request.SerializeToString(), HANG_TIMEOUT_S, tuple(_HEADERS.items()))


def fill(size):
    """Return bytes that are not UTF-8."""
    return (b"\xff\0" + bytes(range(251)) * (size // 251 + 1))[:size]


class TaskSet:
    """The tasks, which the constructor writes to a peer.

    Attributes:
        written: The fields that were sent for each task or that follow from the calls, by ID.
        deliveries: The message with which each task that is still running was delivered, by ID.
        uncopyable: The IDs of the unfinished tasks whose copies would behave differently.
    """

    def __init__(self, peer):
        self._peer = peer
        self.written = {}
        self.deliveries = {}
        self.uncopyable = set()

        self._write_done()
        self._write_failed()
        self._write_batch()
        self._write_running()
        self._write_waiting()

    def _write_done(self):
        for payload_size, result_size in product(PAYLOAD_SIZES, RESULT_SIZES):
            task_id = self._create(payload=fill(payload_size))
            self._settle("acks", result=fill(result_size))
            self._expect(task_id, state="done", attempts=1, result=fill(result_size))

        # The record of a moved task has a further part, and its payload stays under the old key.
        task_id = self._create(payload=fill(MAX_PAYLOAD_BYTES), deliver_at=FUTURE)
        self._change(task_id, reschedule=PAST)
        self._settle("acks", result=TEXT.encode())
        self._expect(task_id, state="done", deliver_at=PAST, result=TEXT.encode())

    def _write_failed(self):
        for size in (MAX_DETAIL_BYTES, MAX_DETAIL_BYTES + 1, MAX_LAST_ERROR_BYTES, MAX_LAST_ERROR_BYTES + 1):
            task_id = self._create(payload=TEXT.encode())
            self._settle("nacks", error="e" * size, dead=True)
            self._expect(task_id, state="dead", last_error="e" * min(size, MAX_LAST_ERROR_BYTES))

        # This task has more failures and events than a record retains.
        task_id = self._create()
        for attempt in range(MAX_EVENTS // 2):
            self._settle("nacks", error=TEXT, error_type=f"Error{attempt}", delay_ms=0)
        self._settle("acks", result=fill(MAX_RESULT_BYTES))
        self._expect(task_id, state="done", attempts=MAX_EVENTS // 2 + 1)

    def _write_batch(self):
        """Write a member in each final state, and a running callback that has received their counts."""
        self._create(batch="ended")
        self._settle("acks")
        self._create(batch="ended")
        self._settle("nacks", error="bad row", dead=True)

        canceled_id = self._create(batch="ended", deliver_at=FUTURE)
        self._change(canceled_id, cancel={})
        self._expect(canceled_id, state="canceled")

        expired_id = self._create(batch="ended", expire_at=PAST + timedelta(days=1))
        self._expect(expired_id, state="expired")
        wait_for(lambda: get_task(self._peer, expired_id).state == "expired", "the task to expire")

        callback_id = self._create(after_batch="ended")
        self._hold()
        self._expect(callback_id, batch_result={"done": 1, "dead": 1, "canceled": 1, "expired": 1})
        self.uncopyable.add(callback_id)

    def _write_running(self):
        for size, over_json in product(PAYLOAD_SIZES, (False, True)):
            name = f"{size} {over_json} ü"
            options = {"priority": 9, "group": name, "expire_at": FUTURE}
            options |= {"scope": "door*"} if over_json else {"batch": "open"}
            self._create(payload=fill(size), unique_key=name, request_id=name, **options)
            self._hold(over_json=over_json)

        task_id = self._create(limit_key="k" * 255)
        token = self._lease().lease_token
        progress = "p" * MAX_PROGRESS_BYTES
        self._settle(
            "extensions", token, lease_ms=600_000, progress=progress, step="charge", step_value='"ü"'
        )
        self._settle("nacks", token, snooze=True, step="nap", delay_ms=1)
        traceback = "t" * MAX_TRACEBACK_BYTES
        failure = {"error": TEXT, "traceback": traceback, "log": TEXT, "error_type": "Declined"}
        self._settle("nacks", **failure, error_kind="failed", delay_ms=0)
        self._hold()
        self._expect(task_id, progress=progress, last_step="nap", last_error=TEXT, traceback=traceback)
        self._expect(task_id, error_kind="failed")
        self.uncopyable.add(task_id)

    def _write_waiting(self):
        self._expect(self._create(after_batch="open"), state="scheduled", after_batch_size=2)
        for size in (0, *PAYLOAD_SIZES):
            metadata = {f"key {number}": "v" * 200 for number in range(64)}
            task_id = self._create(payload=fill(size), metadata=metadata, limit_key="ü", deliver_at=FUTURE)
            self._expect(task_id, state="scheduled", next_attempt_at=FUTURE)

        schedule = {"namespace": NAMESPACE, "name": "yearly", "cron": "0 0 1 7 *"}
        call(self._peer, Rpc.SET_SCHEDULE, pb.Schedule, schedule=schedule)
        change = {"namespace": NAMESPACE, "name": "yearly", "run_now": {}}
        task_id = call(self._peer, Rpc.CHANGE_SCHEDULE, pb.ChangeScheduleResponse, **change).task_id
        self.written[task_id] = {"schedule": "yearly"}

    def _create(self, **fields):
        fields = {"namespace": NAMESPACE, "deliver_at": PAST, "metadata": {"ü": TEXT, "": ""}} | fields
        task_id = call(self._peer, Rpc.CREATE_TASK, pb.CreateTaskResponse, **fields).task.id
        producer = {"producer_host": "shop-1", "producer_process": "checkout", "producer_release": "1.0"}
        self.written[task_id] = {"id": task_id, "created_by": USER} | producer | fields
        return task_id

    def _expect(self, task_id, **fields):
        self.written[task_id] |= fields

    def _change(self, task_id, **change):
        call(
            self._peer, Rpc.CHANGE_TASK, pb.ChangeTaskResponse, namespace=NAMESPACE, task_id=task_id, **change
        )

    def _lease(self, *, over_json=False):
        """Lease the only task that is due."""
        fields = {"namespaces": [NAMESPACE], "consumer": _WORKER, "lease_ms": 3_600_000, "wait_ms": 30_000}
        (delivery,) = call(self._peer, Rpc.LEASE, pb.LeaseResponse, over_json=over_json, **fields).deliveries
        self._expect(delivery.task.id, worker_name=_WORKER, worker_release="2.0")
        return delivery

    def _hold(self, *, over_json=False):
        task = self._lease(over_json=over_json).task
        self.deliveries[task.id] = task
        self._expect(task.id, state="leased", lease_owner=_WORKER)

    def _settle(self, kind, token=None, **fields):
        """Send an item of the list `kind`. Without a token, lease the next task first."""
        items = {kind: [{"lease_token": token or self._lease().lease_token, **fields}]}
        (settled,) = call(self._peer, Rpc.SETTLE, pb.SettleResponse, namespaces=[NAMESPACE], **items).settled
        assert not settled.status, settled


def get_task(peer, task_id):
    return call(peer, Rpc.GET_TASK, pb.Task, namespace=NAMESPACE, task_id=task_id, linearizable=True)
