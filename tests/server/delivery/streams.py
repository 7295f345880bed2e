"""gRPC stream helpers that let tests send and receive individual messages, with bounded waits."""

import queue
import threading
import time
from collections.abc import Iterator
from typing import Any, Self

import grpc

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.proto import z4_pb2 as pb


class Stream:
    """A bidirectional gRPC call. `received` holds (monotonic seconds, message) pairs in arrival order."""

    def __init__(
        self, channel: grpc.Channel, method: str, *, metadata: tuple[tuple[str, str], ...] = ()
    ) -> None:
        self.received: list[tuple[float, bytes]] = []
        self.error: grpc.RpcError | None = None
        self.ended = threading.Event()
        self._outgoing: queue.Queue[bytes | None] = queue.Queue()
        self._call = channel.stream_stream(method)(self._requests(), metadata=metadata)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def send(self, message: Any) -> None:
        self._outgoing.put(message if isinstance(message, bytes) else message.SerializeToString())

    def half_close(self) -> None:
        self._outgoing.put(None)

    def cancel(self) -> None:
        """Cancel the call, as a client that disconnects does."""
        self._call.cancel()
        self._outgoing.put(None)
        self._thread.join(HANG_TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def _requests(self) -> Iterator[bytes]:
        while (message := self._outgoing.get()) is not None:
            yield message

    def _read(self) -> None:
        try:
            for message in self._call:
                self.take(time.monotonic(), message)
        except grpc.RpcError as error:
            self.error = error
        finally:
            self._outgoing.put(None)  # Otherwise gRPC's thread would wait for the next request forever.
            self.ended.set()

    def take(self, at_s: float, message: bytes) -> None:
        self.received.append((at_s, message))


class TaskStream(Stream):
    """A stream of the original API, which delivers tasks without lease tokens."""

    def tasks(self) -> list[pb.Task]:
        return [pb.Task.FromString(message) for _, message in list(self.received)]

    def wait(self, count: int) -> list[pb.Task]:
        wait_for(lambda: len(self.received) >= count, f"{count} tasks, {len(self.received)} came")
        return self.tasks()


class ConsumeCall(Stream):
    """A Queue.Consume call.

    ``deliveries`` holds the deliveries in order, ``arrivals_s`` their wall-clock arrival times, and
    ``outcomes`` the settlement results by lease token.
    """

    def __init__(
        self,
        channel: grpc.Channel,
        *namespaces: str,
        credit: int = 0,
        name: str = "",
        lease_ms: int = 0,
        auto_ack: bool = False,
    ) -> None:
        self.deliveries: list[pb.Delivery] = []
        self.arrivals_s: list[float] = []
        self.outcomes: dict[int, list[pb.Settlement]] = {}
        self.started: pb.ConsumeStarted | None = None
        self._auto_ack = auto_ack
        super().__init__(channel, "/z4.Queue/Consume")
        start = pb.ConsumeStart(namespaces=namespaces, consumer=name, lease_ms=lease_ms)
        self.send(pb.ConsumeRequest(start=start, credit=credit))

    def take(self, at_s: float, message: bytes) -> None:
        response = pb.ConsumeResponse.FromString(message)
        if response.HasField("started"):
            self.started = response.started
        now_s = time.time()
        for delivery in response.deliveries:
            self.arrivals_s.append(now_s)
            self.deliveries.append(delivery)
        if self._auto_ack and response.deliveries:
            acks = [pb.Ack(lease_token=delivery.lease_token) for delivery in response.deliveries]
            self.send(pb.ConsumeRequest(acks=acks, credit=len(acks)))
        for outcome in response.settled:
            self.outcomes.setdefault(outcome.lease_token, []).append(outcome)
        self.received.append((at_s, message))

    def wait(self, count: int) -> list[pb.Delivery]:
        """Wait for the first ``count`` deliveries and return them."""
        wait_for(
            lambda: len(self.deliveries) >= count,
            f"{count} deliveries, {len(self.deliveries)} came; {self.error}",
        )
        return self.deliveries[:count]

    def credit(self, count: int) -> None:
        self.send(pb.ConsumeRequest(credit=count))

    def ack(self, *tokens: int) -> list[pb.Settlement]:
        self.send(pb.ConsumeRequest(acks=[pb.Ack(lease_token=token) for token in tokens]))
        return [self.outcome(token) for token in tokens]

    def nack(self, token: int, **fields: Any) -> pb.Settlement:
        self.send(pb.ConsumeRequest(nacks=[pb.Nack(lease_token=token, **fields)]))
        return self.outcome(token)

    def extend(self, token: int, lease_ms: int = 0) -> pb.Settlement:
        self.send(pb.ConsumeRequest(extensions=[pb.Extension(lease_token=token, lease_ms=lease_ms)]))
        return self.outcome(token)

    def outcome(self, token: int) -> pb.Settlement:
        wait_for(lambda: self.outcomes.get(token), f"an outcome of {token}; {self.error}")
        return self.outcomes[token].pop(0)


class StuckConsumer:
    """A consumer that requests tasks but never reads them from its stream.

    gRPC flow control eventually blocks the server from sending, although the consumer has requested more
    tasks.
    """

    def __init__(self, channel: grpc.Channel, namespace: str, *, credit: int, lease_ms: int) -> None:
        self._leaving = threading.Event()
        start = pb.ConsumeStart(namespaces=[namespace], consumer="stuck", lease_ms=lease_ms)
        self._opening = pb.ConsumeRequest(start=start, credit=credit).SerializeToString()
        self._call = channel.stream_stream("/z4.Queue/Consume")(self._requests())

    def _requests(self) -> Iterator[bytes]:
        yield self._opening
        # Keep the request stream open, because the server treats a half-close as a disconnect.
        self._leaving.wait()

    def cancel(self) -> None:
        self._leaving.set()
        self._call.cancel()
