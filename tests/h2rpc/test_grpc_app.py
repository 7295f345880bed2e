"""gRPC conformance tests that run grpcio's client against both h2rpc and grpcio's server."""

import asyncio
import json
from collections.abc import AsyncIterator

import grpc
import pytest
from grpc import StatusCode
from structlog.testing import capture_logs

from tests.h2rpc.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    conversation,
    frame,
    message,
    request,
)
from tests.h2rpc.serving import CALL_KINDS, SEEN, served_by
from tests.waiting import HANG_TIMEOUT_S

OPTIONS = (("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1))


@pytest.fixture(params=["own", "grpcio"])
async def channel(request: pytest.FixtureRequest) -> AsyncIterator[grpc.aio.Channel]:
    async with served_by(request.param) as address, grpc.aio.insecure_channel(address, OPTIONS) as opened:
        SEEN.clear()
        yield opened


def method(channel: grpc.aio.Channel, name: str) -> grpc.aio.UnaryUnaryMultiCallable:
    return channel.unary_unary(f"/test.Service/{name}")


async def read_error(call: grpc.aio.Call) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await call
    return rejected.value


async def until(seen: str) -> None:
    async with asyncio.timeout(HANG_TIMEOUT_S):
        while seen not in SEEN:
            await asyncio.sleep(0.01)


async def test_metadata_is_sent_in_both_directions(channel: grpc.aio.Channel) -> None:
    provided = (("x-text", "a b"), ("x-bytes-bin", bytes(range(256))))
    call = method(channel, "Echo")(b"", metadata=provided, timeout=HANG_TIMEOUT_S)
    assert await call == b""
    assert [pair for pair in await call.initial_metadata() if pair[0].startswith("x-")] == list(provided)


async def test_large_and_compressed_messages_arrive_intact(channel: grpc.aio.Channel) -> None:
    large = bytes(range(256)) * 60_000
    assert await method(channel, "Echo")(large, timeout=HANG_TIMEOUT_S) == large
    for compression in (grpc.Compression.Gzip, grpc.Compression.Deflate):
        assert await method(channel, "Echo")(b"x" * 99_999, compression=compression) == b"x" * 99_999


@pytest.mark.parametrize("details", ["", "nothing here: 100 % sure, señor", "two\nlines"])
async def test_error_status_carries_details_and_trailing_metadata(
    channel: grpc.aio.Channel, details: str
) -> None:
    rejected = await read_error(method(channel, "Reject")(details.encode(), timeout=HANG_TIMEOUT_S))
    assert (rejected.code(), rejected.details()) == (StatusCode.NOT_FOUND, details)
    assert dict(rejected.trailing_metadata())["x-why-bin"] == b"\0\xff"


@pytest.mark.parametrize("server", ["own", "grpcio"])
@pytest.mark.parametrize("kind", CALL_KINDS)
async def test_retry_policy_applies_to_an_error_before_the_first_message(server: str, kind: str) -> None:
    """A client retries only if the status arrives without earlier headers, as "Trailers-Only"."""
    policy = {
        "maxAttempts": 4,
        "initialBackoff": "0.05s",
        "maxBackoff": "0.05s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["UNAVAILABLE"],
    }
    config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": policy}]})
    options = (*OPTIONS, ("grpc.service_config", config))
    SEEN.clear()

    async with served_by(server) as address, grpc.aio.insecure_channel(address, options) as channel:
        start = getattr(channel, kind)(f"/test.Service/Unavailable_{kind}")
        request = None if kind.startswith("stream") else bytes(20_000)
        call = start(request, timeout=HANG_TIMEOUT_S)
        assert (await call.code(), await call.details()) == (StatusCode.UNAVAILABLE, "no leader")
        assert (await call.trailing_metadata())["x-why-bin"] == b"\0\xff"
    assert SEEN.count("Unavailable") == 4


async def test_undecodable_request_fails_without_a_log_entry() -> None:
    async with served_by("own") as address, grpc.aio.insecure_channel(address, OPTIONS) as channel:
        with capture_logs() as logs:
            error = await read_error(method(channel, "Number")(b"not a number", timeout=HANG_TIMEOUT_S))
    assert (error.code(), logs) == (StatusCode.INTERNAL, [])


async def test_unknown_failing_and_oversized_calls_get_distinct_status_codes(
    channel: grpc.aio.Channel,
) -> None:
    assert (await read_error(method(channel, "Nothing")(b""))).code() is StatusCode.UNIMPLEMENTED
    assert (await read_error(method(channel, "Fail")(b""))).code() is StatusCode.UNKNOWN
    too_large = b"x" * ((16 << 20) + 1)
    assert (await read_error(method(channel, "Echo")(too_large))).code() is StatusCode.RESOURCE_EXHAUSTED
    assert await method(channel, "Echo")(b"and on") == b"and on"


async def test_deadline_is_visible_to_the_handler_and_ends_the_call(channel: grpc.aio.Channel) -> None:
    assert await method(channel, "Left")(b"") == b"None"
    # The timeout is encoded with few digits and is rounded up.
    assert 0 < float(await method(channel, "Left")(b"", timeout=HANG_TIMEOUT_S)) < 1.1 * HANG_TIMEOUT_S
    error = await read_error(method(channel, "Wait")(b"", timeout=0.1))
    assert error.code() is StatusCode.DEADLINE_EXCEEDED


@pytest.mark.usefixtures("stall_free_clock")
async def test_server_cancels_the_handler_at_the_deadline() -> None:
    """Unlike grpcio's client, this one does not reset the stream."""
    async with served_by("own") as address, conversation(int(address.rpartition(":")[2])) as client:
        SEEN.clear()
        client.send(
            frame(HEADERS, END_HEADERS, 1, request(b"/test.Service/Wait", (b"grpc-timeout", b"500m")))
            + frame(DATA, END_STREAM, 1, message(b""))
        )
        await client.until(HEADERS)
        assert SEEN == ["Wait begins", "Wait ends"]


async def test_client_cancellation_cancels_the_handler(channel: grpc.aio.Channel) -> None:
    call = method(channel, "Wait")(b"")
    await until("Wait begins")
    call.cancel()
    await until("Wait ends")
    flood = channel.unary_stream("/test.Service/Flood")(b"")
    assert len(await flood.read()) == 65_536
    flood.cancel()
    await until("Flood ends")


async def test_bidirectional_stream_interleaves_reads_and_writes(channel: grpc.aio.Channel) -> None:
    chat = channel.stream_stream("/test.Service/Chat")(timeout=HANG_TIMEOUT_S)
    for data in (b"one", b"", b"three"):
        await chat.write(data)
        assert await chat.read() == data
    await chat.done_writing()
    assert await chat.read() is grpc.aio.EOF
    assert await chat.code() is StatusCode.OK


async def test_client_streaming_and_server_streaming_calls_succeed(channel: grpc.aio.Channel) -> None:
    counted = channel.stream_unary("/test.Service/Count")(iter([b"ab", b"", b"c"]), timeout=HANG_TIMEOUT_S)
    assert await counted == b"3"
    assert [each async for each in channel.unary_stream("/test.Service/Twice")(b"x")] == [b"x", b"x"]


async def test_unread_response_does_not_block_other_calls(channel: grpc.aio.Channel) -> None:
    floods = [channel.unary_stream("/test.Service/Flood")(b"") for _ in range(20)]
    for flood in floods:
        assert len(await flood.read()) == 65_536
    assert await method(channel, "Echo")(b"x", timeout=HANG_TIMEOUT_S) == b"x"
    for flood in floods:
        flood.cancel()


async def test_unread_request_does_not_block_other_calls(channel: grpc.aio.Channel) -> None:
    unread = [channel.stream_stream("/test.Service/Ignore")() for _ in range(20)]
    writing = [asyncio.ensure_future(call.write(b"x" * (1 << 20))) for call in unread]
    assert await method(channel, "Echo")(b"x" * (1 << 20), timeout=HANG_TIMEOUT_S) == b"x" * (1 << 20)
    for each in (*writing, *unread):
        each.cancel()
    await asyncio.gather(*writing, return_exceptions=True)
