"""An empty protobuf value never selects a harmful behavior, over gRPC or HTTP."""

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import grpc
import httpx
import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from tests.api_errors import read_cause
from tests.waiting import HANG_TIMEOUT_S
from z4sql.client import Client
from z4sql.proto.message_types import get_request_type, get_response_type
from z4sql.proto.rpcs import Rpc
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

Send = Callable[[Rpc, dict[str, Any]], str]
"""Sends a request, and returns the field that the peer rejected, or an empty string after a success."""
EMPTY = "1970-01-01T00:00:00Z"
"""The JSON form of an empty timestamp."""
LATER = "2999-01-01T00:00:00Z"
_names = count()


@pytest.fixture(params=["grpc", "http"])
def send(cluster: TestCluster, request: pytest.FixtureRequest) -> Iterator[Send]:
    def send_grpc(rpc: Rpc, fields: dict[str, Any]) -> str:
        data = ParseDict(fields, get_request_type(rpc)()).SerializeToString()
        try:
            response = channel.unary_unary(rpc)(data, timeout=HANG_TIMEOUT_S)
        except grpc.RpcError as error:
            return read_cause(error)[1] or error.code().name
        return find_field(MessageToDict(get_response_type(rpc).FromString(response)))

    def send_http(rpc: Rpc, fields: dict[str, Any]) -> str:
        return find_field(http.post(f"http://{cluster.address}{rpc}", json=fields).json())

    with grpc.insecure_channel(cluster.address) as channel, httpx.Client(timeout=HANG_TIMEOUT_S) as http:
        yield send_grpc if request.param == "grpc" else send_http


def find_field(response: dict[str, Any]) -> str:
    return response.get("results", [response])[0].get("field", "")


@pytest.fixture
def namespace(cluster: TestCluster) -> str:
    """Provide a namespace with one waiting task, whose unique key is ``key``."""
    name = f"empty{next(_names)}"
    cluster.client.create(name, delay=3_600, unique_key="key", batch="batch", metadata={"a": "b"})
    return name


def read_state(client: Client, namespace: str) -> object:
    return list(client.list(namespace)), list(client.schedules.list(namespace)), list(client.keys.list())


def test_empty_due_time_or_expiry_is_rejected(cluster: TestCluster, send: Send, namespace: str) -> None:
    before = read_state(cluster.client, namespace)
    for field in ("deliver_at", "expire_at"):
        task = {"namespace": namespace, field: EMPTY}
        assert send(Rpc.CREATE_TASK, task) == field
        assert send(Rpc.CREATE_TASK, task | {"unique_key": "key", "on_existing": "replace"}) == field
        assert send(Rpc.CREATE_TASKS, {"tasks": [task]}) == field
    assert send(Rpc.PUSH, {"queue": namespace, "schedule_time": EMPTY}) == "schedule_time"
    assert (
        send(Rpc.CHANGE_TASK, {"namespace": namespace, "unique_key": "key", "reschedule": EMPTY})
        == "deliver_at"
    )
    assert read_state(cluster.client, namespace) == before


def test_absent_and_deliberately_empty_times_are_accepted(send: Send, namespace: str) -> None:
    assert not send(Rpc.CREATE_TASK, {"namespace": namespace})
    assert not send(Rpc.PUSH, {"queue": namespace})
    assert not send(Rpc.CREATE_TASK, {"namespace": namespace, "deliver_at": EMPTY, "tts_seconds": 60})
    assert not send(Rpc.LIST_TASKS, {"namespace": namespace, "from": EMPTY})
    assert not send(Rpc.UPDATE_NAMESPACE, {"namespace": namespace, "paused": True, "paused_until": EMPTY})


@pytest.mark.parametrize("change", ["cancel", "purge", "run_now"])
def test_bulk_change_needs_exactly_one_selection(
    cluster: TestCluster, send: Send, namespace: str, change: str
) -> None:
    before, request = read_state(cluster.client, namespace), {"namespace": namespace, "change": change}
    for fields, rejected in [
        ({}, "task_ids"),
        ({"task_ids": []}, "task_ids"),
        ({"task_ids": [""]}, "task_ids"),
        ({"states": ["scheduled"]}, "task_ids"),
        ({"task_name": "send"}, "task_ids"),
        ({"dry_run": True}, "task_ids"),
        ({"metadata": {"a": "b"}, "all_tasks": True}, "metadata"),
        ({"metadata": {"a": "b"}, "from": "2020-01-01T00:00:00Z"}, "metadata"),
        ({"from": EMPTY}, "from"),
        ({"from": EMPTY, "to": LATER}, "from"),
        ({"to": EMPTY}, "to"),
        ({"all_tasks": True, "task_ids": ["0" * 26]}, "all_tasks"),
        ({"all_tasks": True, "to": LATER}, "all_tasks"),
    ]:
        assert send(Rpc.CHANGE_TASKS, request | fields) == rejected, fields
    assert read_state(cluster.client, namespace) == before
    assert not send(Rpc.CHANGE_TASKS, request | {"all_tasks": True})
    assert read_state(cluster.client, namespace) != before


def test_no_request_changes_data_without_its_fields(cluster: TestCluster, send: Send, namespace: str) -> None:
    """Call every unary RPC, including future ones, with nothing and then with only a namespace."""
    client = cluster.client
    client.schedules.set(namespace, cron="0 0 1 1 *")
    client.keys.set(namespace, b"value")
    before = read_state(client, namespace)
    # A namespace is the whole request of these calls.
    complete = (Rpc.CREATE_TASK, Rpc.CREATE_TASK_ASYNC, Rpc.DELETE_NAMESPACE)
    for rpc in Rpc:
        service, name = rpc.lstrip("/").split("/")
        kind = get_request_type(rpc).DESCRIPTOR
        method = kind.file.pool.FindServiceByName(service).methods_by_name[name]
        if not (method.client_streaming or method.server_streaming):
            send(rpc, {})
            if "namespace" in kind.fields_by_name and rpc not in complete:
                send(rpc, {"namespace": namespace})
            assert read_state(client, namespace) == before, rpc
    for operation in ({}, {"delete": {}}, {"set": {}}):
        assert send(Rpc.WRITE_KEYS, {"operations": [operation]})
    assert send(
        Rpc.WRITE_KEYS, {"operations": [{"delete": {"key": namespace}}], "conditions": [{"key": namespace}]}
    )
    assert read_state(client, namespace) == before
