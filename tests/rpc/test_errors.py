"""Tests for how errors are reported over gRPC and as JSON."""

from __future__ import annotations

import json

import grpc
import pytest
from google.rpc.error_details_pb2 import RetryInfo
from grpc import StatusCode

from h2rpc.grpc_messages import CallEnded, status_fields
from raftcore.core.errors import NotLeader, RaftError, ReadFailed, StoreClosed
from z4sql.rpc.auth import token_required
from z4sql.rpc.errors import CallError, invalid
from z4sql.rpc.methods import LocalCall, Methods, removed
from z4sql.tasks.errors import InvalidTask
from z4sql.web.gateway import error_response

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("retry_ms", [1, 999, 1000, 61_500])
def test_a_pause_of_any_length_is_told(retry_ms: int) -> None:
    error = CallError(StatusCode.UNAVAILABLE, "not now", retry_ms=retry_ms)
    told = RetryInfo()
    assert error.as_message().details[1].Unpack(told)
    assert told.retry_delay.ToMilliseconds() == retry_ms
    assert told.retry_delay.nanos < 1_000_000_000
    assert error_response(error).status_code == 503


def test_a_removed_peer_says_so_as_json() -> None:
    answer = error_response(removed("this peer was removed"))
    said = json.loads(bytes(answer.body))
    assert (answer.status_code, said["code"], said["reason"]) == (503, "unavailable", "REMOVED")
    assert said["details"][1]["debug"] == {"retryDelay": "1s"}


@pytest.mark.parametrize("letter", ["x", '"', "é", "界", "\ud800"])
def test_an_error_that_quotes_a_request_fits_into_the_trailers_that_clients_take(letter: str) -> None:
    error = invalid("states", f"{letter * 100_000!r} is none of scheduled, done")
    status = error.to_status()
    fields = status_fields(CallEnded(status.code, status.details, status.trailing_metadata))
    assert sum(len(name) + len(value) for name, value in fields) < 8_000
    assert status.details.startswith("states: ")
    assert status.details.endswith(" is none of scheduled, done")


def test_who_is_let_in_is_not_told_that_the_peers_do_not_know_each_other() -> None:
    refused = grpc.aio.AioRpcError(
        StatusCode.UNAUTHENTICATED, grpc.aio.Metadata(), grpc.aio.Metadata(), token_required().message
    )
    told = CallError.passed_on(refused)
    assert (told.code, told.reason, told.is_lost) == (StatusCode.UNAVAILABLE, "PEER_TOKEN_UNKNOWN", False)
    assert told.message.startswith("peer_token: ")


async def test_a_request_that_names_what_cannot_be_is_no_defect() -> None:
    async def read(_data: bytes, _context: object) -> bytes:
        raise InvalidTask("namespace", "is required")

    methods = Methods()
    methods.unary("/read", read)
    with pytest.raises(CallError, match="namespace: is required") as ended:
        await methods.unary_calls["/read"](b"", LocalCall((), None))
    assert ended.value.code is StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("problem", "told"),
    [
        (StoreClosed("closed"), "retry, or ask another"),
        (ReadFailed("the state is being replaced by a snapshot"), "replaced by a snapshot"),
        (NotLeader(), "nothing was done, retry"),
    ],
)
async def test_a_peer_that_stops_or_has_its_state_replaced_while_it_is_read_has_no_defect(
    problem: RaftError, told: str
) -> None:
    async def read(_data: bytes, _context: object) -> bytes:
        raise problem

    methods = Methods()
    methods.unary("/read", read)
    with pytest.raises(CallError, match=told) as ended:
        await methods.unary_calls["/read"](b"", LocalCall((), None))
    assert error_response(ended.value).status_code == 503
