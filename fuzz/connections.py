"""Fuzzes connections to the gRPC port. Usage: ``python -m fuzz.connections [libFuzzer options]``

No HTTP/2 or HTTP/1.1 input may cause a server error or prevent a call on another connection from succeeding.
"""

import asyncio
import sys
from collections.abc import MutableMapping
from contextlib import suppress
from typing import Any

import atheris

with atheris.instrument_imports(include=["h2rpc"]):
    import structlog

    from fuzz.choices import Choices
    from h2rpc.connection import ConnectionLimits
    from h2rpc.grpc_client import Channel
    from h2rpc.listener import ListenerConfig
    from tests.h2rpc.frames import OPENING, frame, literal, message, request
    from tests.h2rpc.serving import serving

_METHODS = (b"Echo", b"Refuse", b"Chat", b"Count", b"Twice", b"Left", b"Ignore", b"Nothing")
_FIELDS = (
    (b"grpc-timeout", b"5m"),
    (b"grpc-timeout", b"soon"),
    (b"grpc-encoding", b"gzip"),
    (b"x-bytes-bin", b"AP8"),
    (b"x-bytes-bin", b"A"),
    (b"content-length", b"5"),
    (b"connection", b"close"),
    (b"authorization", b"Bearer "),
    (b":path", b"*"),
)
_TIMEOUT_S = 5.0
_loop = asyncio.new_event_loop()
_problems: list[str] = []
_ports: list[int] = []


def run_input(data: bytes) -> None:
    """Send one input. Its first byte selects raw bytes, bytes after the HTTP/2 preface, or frames."""
    choices = Choices(data)
    match choices.below(4):
        case 0:
            sent = choices.take(len(data))
        case 1:
            sent = OPENING + choices.take(len(data))
        case _:
            sent = OPENING + b"".join(_generate_frames(choices))
    _loop.run_until_complete(_run_session(sent))
    if _problems:
        raise AssertionError(_problems)


def _generate_frames(choices: Choices) -> list[bytes]:
    """Return mostly valid frames for a small number of streams."""
    sent = []
    while choices.has_bytes:
        stream = 1 + 2 * choices.below(5)
        match choices.below(8):
            case 0 | 1:
                fields = [_FIELDS[choices.below(len(_FIELDS))] for _ in range(choices.below(3))]
                block = request(b"/test.Service/" + _METHODS[choices.below(len(_METHODS))], *fields)
                sent.append(frame(1, (4, 5, 0)[choices.below(3)], stream, block))
            case 2 | 3:
                body = message(choices.take(choices.below(30)))
                sent.append(frame(0, choices.below(2), stream, body[: len(body) - choices.below(3)]))
            case 4:
                sent.append(frame(3, 0, stream, b"\0\0\0\x08"))
            case 5:
                sent.append(frame(8, 0, stream * choices.below(2), choices.take(4)))
            case 6:
                sent.append(frame(9, 4, stream, literal(b"x", choices.take(choices.below(30)))))
            case _:
                sent.append(
                    frame(choices.below(12), choices.below(256), stream, choices.take(choices.below(20)))
                )
    return sent


async def _run_session(sent: bytes) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", _ports[0])
    client = Channel(f"127.0.0.1:{_ports[0]}", None, ConnectionLimits(), 1 << 20)
    try:
        writer.write(sent)
        async with asyncio.timeout(_TIMEOUT_S):
            if await client.call_unary("/test.Service/Echo", sent) != sent:
                raise AssertionError("the echo response differs from the request")
        with suppress(ConnectionError):
            await writer.drain()
    finally:
        client.close()
        writer.close()


def _record_failure(_logger: object, _name: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    if event["event"] in ("request_failed", "call_failed"):
        _problems.append(repr(event))
    raise structlog.DropEvent


def main() -> None:
    structlog.configure(processors=[_record_failure])
    _loop.set_exception_handler(lambda _, context: _problems.append(repr(context)))
    server = serving(ListenerConfig(client_timeout_s=1.0, malformed=((b":status", b"400"),)))
    _ports.append(_loop.run_until_complete(server.__aenter__()).port)
    atheris.Setup(sys.argv, run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
