"""Tests for how errors are reported over gRPC and as JSON."""

import json

import grpc
import pytest
from google.rpc.error_details_pb2 import RetryInfo
from grpc import StatusCode

from h2rpc.grpc_messages import CallEnded, status_fields
from raftcore.core.errors import NotLeader, RaftError, ReadFailed, StoreClosed
from tests.api_errors import raises_api_error
from z4sql.client.transports.grpc import decode_failure
from z4sql.server.rpc.auth import token_required
from z4sql.server.rpc.errors import CallError, invalid
from z4sql.server.rpc.methods import LocalCall, Methods, removed
from z4sql.server.web.gateway import error_response
from z4sql.tasks.errors import InvalidTask


@pytest.mark.parametrize("retry_ms", [1, 999, 1000, 61_500])
def test_retry_delay_of_any_length_is_encoded_correctly(retry_ms: int) -> None:
    error = CallError(StatusCode.UNAVAILABLE, "not now", retry_ms=retry_ms)
    retry_info = RetryInfo()
    assert error.as_message().details[1].Unpack(retry_info)
    assert retry_info.retry_delay.ToMilliseconds() == retry_ms
    assert retry_info.retry_delay.nanos < 1_000_000_000
    assert error_response(error).status_code == 503


def test_removed_peer_error_is_rendered_as_json() -> None:
    response = error_response(removed("this peer was removed"))
    status = json.loads(bytes(response.body))
    assert (response.status_code, status["code"], status["reason"]) == (503, "unavailable", "REMOVED")
    assert status["details"][1]["debug"] == {"retryDelay": "1s"}


@pytest.mark.parametrize("letter", ["x", '"', "é", "界", "\ud800"])
def test_error_that_quotes_large_request_fits_in_trailers(letter: str) -> None:
    error = invalid("states", f"{letter * 100_000!r} is none of scheduled, done")
    status = error.to_status()
    fields = status_fields(CallEnded(status.code, status.details, status.trailing_metadata))
    assert sum(len(name) + len(value) for name, value in fields) < 8_000
    assert status.details.startswith("states: ")
    assert status.details.endswith(" is none of scheduled, done")


def test_peer_authentication_failure_is_reported_to_client_as_unavailable() -> None:
    rejection = grpc.aio.AioRpcError(
        StatusCode.UNAUTHENTICATED, grpc.aio.Metadata(), grpc.aio.Metadata(), token_required().message
    )
    reported = CallError.from_forwarded(rejection)
    assert (reported.code, reported.reason, reported.is_lost) == (
        StatusCode.UNAVAILABLE,
        "PEER_TOKEN_UNKNOWN",
        False,
    )
    assert reported.message.startswith("peer_token: ")


async def test_refused_connection_to_a_peer_has_a_remedy_and_counts_as_never_sent() -> None:
    async with grpc.aio.insecure_channel("127.0.0.1:1", [("grpc.enable_http_proxy", 0)]) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary("/call")(b"")
    reported = CallError.from_forwarded(refused.value)
    assert reported.message.endswith("Retry in a few seconds")
    assert not reported.is_lost
    relayed = grpc.aio.AioRpcError(reported.code, grpc.aio.Metadata(), grpc.aio.Metadata(), reported.message)
    assert not decode_failure(relayed).may_have_executed


async def test_invalid_task_in_handler_becomes_invalid_argument() -> None:
    async def read(_data: bytes, _context: object) -> bytes:
        raise InvalidTask("namespace", "is required")

    methods = Methods()
    methods.unary("/read", read)
    with raises_api_error(CallError, "INVALID_FIELD", "namespace") as ended:
        await methods.unary_calls["/read"](b"", LocalCall((), None))
    assert ended.value.code is StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("problem", "reason", "reported"),
    [
        (StoreClosed("closed"), "STATE_REPLACED", "Retry later or use another peer"),
        (ReadFailed("the state is being replaced by a snapshot"), "READ_FAILED", "replaced by a snapshot"),
        (NotLeader(), "NO_LEADER", "safe to retry"),
    ],
)
async def test_read_during_shutdown_or_state_replacement_returns_unavailable(
    problem: RaftError, reason: str, reported: str
) -> None:
    async def read(_data: bytes, _context: object) -> bytes:
        raise problem

    methods = Methods()
    methods.unary("/read", read)
    with raises_api_error(CallError, reason, match=reported) as ended:
        await methods.unary_calls["/read"](b"", LocalCall((), None))
    assert error_response(ended.value).status_code == 503
