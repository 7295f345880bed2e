"""Decides whether a task that was delivered before may run again."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from celery.worker.state import revoked

from z4sql.contrib.celery import envelopes, retries, revocations
from z4sql.contrib.celery.cluster import Cluster
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.failures import CELERY_STARTED

_ENDINGS: Final = ("redriven", "lease_expired", "nacked")
_CLOCK_TOLERANCE: Final = timedelta(seconds=1)


class InterruptedRun(ValueError):
    """The task has started without ``acks_late``, so it must not run again."""


def open_delivery(cluster: Cluster, task: pb.Task) -> Envelope:
    """Return the message of a leased task.

    A redrive overrides what would make Celery discard the task: an ``expires`` time that had passed, and an
    earlier revocation. If an operator has made the task due before its ETA, the worker does not wait for the
    ETA. The task's history is read only in these cases.

    Raises:
        ValueError: The task must not run. The message gives the reason.
        Z4Error: The task's history or the chunks of its body cannot be read.
    """
    envelope = envelopes.from_task(cluster, task)
    headers = envelope.get("headers") or {}
    is_redelivered = retries.is_redelivered(task, envelope)
    envelope["properties"]["delivery_info"]["redelivered"] = is_redelivered

    now = datetime.now(UTC)
    eta = envelopes.read_time(headers, "eta")
    was_started = task.progress == CELERY_STARTED and is_redelivered
    is_revoked = "task" in headers and headers.get("id") in revoked
    is_early = eta is not None and eta > now + _CLOCK_TOLERANCE
    if not (was_started or is_revoked or is_early or envelopes.has_expired(headers, now)):
        return envelope

    events = cluster.get_task(task.namespace, task.id).events
    kinds = [event.kind for event in events]

    # A lost worker does not always use up an attempt, so only the history shows what happened.
    last_ending = next((kind for kind in reversed(kinds) if kind in _ENDINGS), None)
    if was_started and last_ending != "redriven":
        raise InterruptedRun(
            f"the task was interrupted while it was running ({task.last_error}); "
            "set acks_late to run such tasks again"
        )

    if is_early and _is_hastened(kinds):
        headers["eta"] = None

    redrive_times = [event.at.ToDatetime(UTC) for event in events if event.kind == "redriven"]
    if not redrive_times:
        return envelope

    # The last redrive overrides an expiry or a revocation that came before it.
    redriven_at = redrive_times[-1]
    if envelopes.has_expired(headers, redriven_at):
        headers["expires"] = None
    if is_revoked and "canceled" in kinds:
        is_revoked_again = revocations.is_revoked_after(cluster, headers["id"], redriven_at)
        if not is_revoked_again:
            revoked.discard(headers["id"])
    return envelope


def _is_hastened(kinds: list[str]) -> bool:
    """Return True if the kinds of a task's events show that an operator has set the time of its message."""
    # The latest event that has set the due time decides.
    pairs = list(pairwise(["", *kinds]))
    for previous, kind in reversed(pairs):
        if (previous, kind) == ("updated", "rescheduled"):
            return False  # A retry has stored a new message, with a new ETA.
        if (previous, kind) == ("canceled", "redriven"):
            continue  # The task keeps its stored due time, which may precede a naive ETA.
        if kind in ("redriven", "rescheduled", "run_now"):
            return True
    return False
