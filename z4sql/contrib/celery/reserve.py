"""Holds short tasks beyond Celery's prefetch count, so that each commit leases many of them."""

import time
from collections import deque
from typing import NamedTuple

from z4sql.client.prefetch_policy import INTERVAL_S, PrefetchPolicy
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.leases import Leases
from z4sql.contrib.celery.message import LEASE
from z4sql.proto import z4_pb2 as pb


class ReservedMessage(NamedTuple):
    queue: str
    envelope: Envelope
    added_s: float


class Reserve:
    """The messages that wait for a slot of a channel. A message occupies its slot until Celery acks it.

    Celery does not know these messages, so they can be released at any time. The caller of each method holds
    the channel's lock.
    """

    def __init__(self, leases: Leases) -> None:
        self.is_enabled = False
        self.size = 0
        """The number of messages that the channel may lease in addition to its prefetch count."""
        self.policy = PrefetchPolicy(time.monotonic)
        self._leases = leases
        self._waiting = deque[ReservedMessage]()
        self._resize_at_s = 0.0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_active(self) -> bool:
        """True if `adjust` must be called in each `INTERVAL_S`."""
        return bool(self.size or self._waiting)

    def add(self, queue: str, envelope: Envelope) -> None:
        self._waiting.append(ReservedMessage(queue, envelope, time.monotonic()))

    def take(self, max_count: int) -> list[ReservedMessage]:
        """Remove and return the oldest messages, unless they have waited too long."""
        self._release_if_overdue()
        count = min(max_count, len(self._waiting))
        return [self._waiting.popleft() for _ in range(count)]

    def adjust(self, slot_count: int, cluster_version: int) -> None:
        """Release the messages if they have waited too long, and choose a new size if that is due."""
        self._release_if_overdue()

        now_s = time.monotonic()
        if self.is_enabled and now_s >= self._resize_at_s:
            self._resize_at_s = now_s + INTERVAL_S
            self.size = self.policy.choose_size(slot_count, cluster_version)

    def release_all(self) -> None:
        """Return all messages to the cluster, without using an attempt."""
        self.size = 0
        while self._waiting:
            lease = self._waiting.popleft().envelope[LEASE]
            self._leases.settle(pb.Nack(lease_token=lease.token, release=True))

    def _release_if_overdue(self) -> None:
        if self._waiting and self.policy.is_overdue(time.monotonic() - self._waiting[0].added_s):
            self.policy.record_release(len(self._waiting))
            self.release_all()
