"""Tests for assembling and decompressing gRPC messages."""

import asyncio
import gzip
import random
import threading
import time
import zlib
from collections.abc import Callable

import pytest
from grpc import StatusCode

from h2rpc import grpc_messages
from h2rpc.grpc_messages import CallEnded, CompressedMessage, MessageParser
from tests.waiting import HANG_TIMEOUT_S

MAX_BYTES = 1 << 20
AT_ONCE_BYTES = 256 << 10


def ended(_status: CallEnded) -> None:
    raise AssertionError


def taken(packed: bytes) -> bytes:
    messages = MessageParser(MAX_BYTES, b"gzip")
    messages.take(b"\1" + len(packed).to_bytes(4, "big") + packed, ended)
    (message,) = messages.complete
    return message.unpack() if isinstance(message, CompressedMessage) else message


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("pack", [gzip.compress, zlib.compress])
def test_compressed_messages_of_all_sizes_are_decompressed_intact(pack: Callable[[bytes], bytes]) -> None:
    mixed = bytes(random.Random(7).choices(b"packs well", k=MAX_BYTES))
    for limit in (0, AT_ONCE_BYTES, MAX_BYTES):
        for size in range(max(0, limit - 2), min(limit + 3, MAX_BYTES + 1)):
            for data in (bytes(size), mixed[:size]):
                assert taken(pack(data)) == data, size


@pytest.mark.parametrize("size", [0, 1_000, AT_ONCE_BYTES, MAX_BYTES, MAX_BYTES + 1, 20 * MAX_BYTES])
def test_oversized_or_truncated_compressed_message_is_rejected(size: int) -> None:
    packed = gzip.compress(bytes(size))
    with pytest.raises(CallEnded) as rejected:
        taken(packed[:-9] if size <= MAX_BYTES else packed)
    code = StatusCode.INTERNAL if size <= MAX_BYTES else StatusCode.RESOURCE_EXHAUSTED
    assert rejected.value.code is code


async def test_message_is_rejected_when_the_decompression_queue_is_too_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A compressed message is rejected if it would wait too long to be decompressed.

    Every waiting message is held in memory, so without this limit a flood of messages could exhaust the
    memory.
    """
    monkeypatch.setattr(grpc_messages, "_MAX_DECOMPRESSION_WAIT_S", 0.5)
    go_on = threading.Event()

    class Slow(CompressedMessage):
        def unpack(self) -> bytes:
            go_on.wait(HANG_TIMEOUT_S)
            return super().unpack()

    packed = gzip.compress(bytes(MAX_BYTES))
    first = Slow(packed, MAX_BYTES).decompress_in_background()
    second = CompressedMessage(packed, MAX_BYTES).decompress_in_background()
    await asyncio.sleep(0.6)
    with pytest.raises(CallEnded) as rejected:
        CompressedMessage(packed, MAX_BYTES).decompress_in_background()
    assert rejected.value.code is StatusCode.RESOURCE_EXHAUSTED
    go_on.set()
    # Block the loop until both jobs finish, so that the queue is empty when it resumes.
    time.sleep(0.3)
    assert await first == await second == bytes(MAX_BYTES)
    assert await CompressedMessage(packed, MAX_BYTES).decompress_in_background() == bytes(MAX_BYTES)
