"""Keeps rate-limited tasks out of the buffers of consumers that prefetch.

A lease spends a token of the rate limit, and a release does not return it. A worker routinely releases tasks
that it has prefetched automatically, so a rate-limited task is leased only for a slot that is free.

A consumer has no free slot while other tasks refill its buffer. A rate-limited task that finds none therefore
pauses the prefetching until it has been leased. The consumer then prefetches less for a moment, so that the
next such task finds a slot sooner.
"""

from __future__ import annotations

from collections.abc import Mapping

from z4sql.server.delivery.consumers.consumer import Consumer

Shares = Mapping[Consumer, int]
"""The maximum number of tasks that each consumer may receive from a batch."""


def has_prefetch_credit(shares: Shares) -> bool:
    return any(consumer.prefetch_credit for consumer in shares)


def limit_to_free_slots(shares: Shares) -> Shares:
    return {consumer: min(share, consumer.free_slots) for consumer, share in shares.items()}


class PrefetchGuard:
    """Fits the batches of one namespace to its consumers' free slots, if they have rate-limited tasks."""

    __slots__ = ("_expects_rate_limit", "_is_waiting", "_namespace", "_paused")

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._expects_rate_limit = False
        """True if the previous batch had a rate-limited task, as the next one then probably has."""
        self._is_waiting = False
        """True if the current batch has found no free slot for its first task."""
        self._paused: list[Consumer] = []

    def limit_selection(self, shares: Shares, limit: int) -> int:
        """Return how many of ``limit`` tasks to select, so that few are selected in vain."""
        if not self._expects_rate_limit:
            return limit

        # Without a free slot, one task shows whether the queue needs one.
        free_count = sum(limit_to_free_slots(shares).values())
        return min(limit, max(free_count, 1))

    def fit(self, shares: Shares, task_count: int, unlimited_count: int) -> tuple[Shares, int]:
        """Return the shares for a batch, and the number of its first tasks that may be leased now.

        Args:
            shares: The shares that would apply without rate limits.
            task_count: The number of tasks in the batch.
            unlimited_count: The number of tasks before the first rate-limited one.
        """
        self._expects_rate_limit = unlimited_count < task_count
        if not self._expects_rate_limit:
            return shares, task_count

        free_shares = limit_to_free_slots(shares)
        free_count = sum(free_shares.values())
        if free_count > unlimited_count:
            return free_shares, min(free_count, task_count)

        if unlimited_count == 0:
            self._pause([consumer for consumer, share in shares.items() if share])
        return shares, unlimited_count

    def on_turn_finished(self) -> None:
        """Let the paused consumers prefetch again, unless the queue still waits for a free slot."""
        if self._is_waiting:
            self._is_waiting = False
        elif self._paused:
            self.resume_prefetching()

    def resume_prefetching(self) -> None:
        paused = self._paused
        self._paused = []
        for consumer in paused:
            consumer.resume_prefetching(self._namespace)

    def _pause(self, consumers: list[Consumer]) -> None:
        self._is_waiting = True
        self._paused = [consumer for consumer in self._paused if not consumer.closed] + consumers
        for consumer in consumers:
            consumer.pause_prefetching(self._namespace)
