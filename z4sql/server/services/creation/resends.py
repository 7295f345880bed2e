"""Lets a batch that a client has resent to a slow leader share the result of the original.

A client cannot distinguish a slow leader from a dead one, so it resends a batch after a few seconds. The
state machine recognizes the request ID, but only after the leader has built and replicated the batch again.
This module merely saves that work: a resent batch that it does not recognize is still applied only once.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final

from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.services.creation.responses import CreateCallback

SLOW_S: Final = 1.0
"""The duration of a batch from which its client may have given up on the response, in seconds."""
RETENTION_S: Final = 5.0
"""How long the response to a slow batch is retained while its client searches for the leader, in seconds."""
MAX_WAITING: Final = 8
"""The number of calls that can wait for one batch. Their responses are sent in one loop iteration."""


@dataclass(slots=True)
class _Original:
    started_s: float
    waiting: list[CreateCallback] = field(default_factory=list)
    response: pb.CreateTasksResponse | None = None


class Resends:
    """The leader's batches that are in progress or have just finished slowly, by the hash of the request."""

    def __init__(self) -> None:
        self._originals: dict[bytes, _Original] = {}

    def begin(self, key: bytes) -> bool:
        """Return True if the batch is new. The caller must then execute it and call `finish`."""
        if key in self._originals:
            return False
        self._originals[key] = _Original(asyncio.get_running_loop().time())
        return True

    def join(self, key: bytes, done: CreateCallback) -> bool:
        """Pass the result of a known batch to `done`, now or later. Return False if too many calls wait."""
        original = self._originals[key]
        if original.response is not None:
            done(original.response)
            return True

        if len(original.waiting) >= MAX_WAITING:
            return False

        original.waiting.append(done)
        return True

    def finish(self, key: bytes, result: pb.CreateTasksResponse | CallError) -> None:
        """Pass the result of a batch to the calls that wait for it."""
        loop = asyncio.get_running_loop()
        original = self._originals.pop(key)

        # The client of a slow batch may be about to resend it, so retain the response.
        is_slow = loop.time() - original.started_s >= SLOW_S
        if is_slow and isinstance(result, pb.CreateTasksResponse) and _is_final(result):
            self._originals[key] = _Original(original.started_s, response=result)
            loop.call_later(RETENTION_S, self._originals.pop, key)

        for done in original.waiting:
            done(result)


def _is_final(response: pb.CreateTasksResponse) -> bool:
    """Return True if no task was rejected. A retry of a rejected task may have another outcome."""
    return not any(result.status for result in response.results)
