"""Alert rules that detect overdue tasks, frequent errors and unhealthy peers."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from z4sql.times import format_duration, format_instant

OVERDUE_MIN: Final = timedelta(seconds=60)
"""Time by which a task must be overdue to trigger an alert. Newer ones are about to be delivered."""
TASKS_MIN: Final = 10
"""Minimum number of tasks with the same error, retrying or dead in the last hour, for an alert."""
_CERTIFICATE_LEFT_MIN: Final = timedelta(days=14)
_CLOCK_AHEAD_MIN: Final = timedelta(seconds=1)
"""Minimum clock skew, in either direction, that triggers an alert.

Tasks use the median of all clocks. Only SQL's `NOW()` uses a single peer's clock, so less skew is harmless.
"""
_PIECE_MIN: Final = 3
"""Minimum length of the substring used to search for similar errors. Shorter ones match too much."""
_SHARE_OF_ATTEMPTS: Final = 5
"""Divisor for the alert threshold: failing tasks must reach one fifth of the recent attempts."""


@dataclass(slots=True, frozen=True)
class Trouble:
    """An alert for the operator.

    `about` is the subject, and `text` completes the sentence. Timestamps in it use `format_instant`.
    """

    kind: str
    """The category: "late", "failing", "dead" or "peer"."""
    about: str
    text: str
    tasks: int
    namespaces: Sequence[str] = ()
    error: str = ""
    search: Mapping[str, str] | None = None
    """Query parameters for the console view that shows the affected tasks."""


@dataclass(slots=True, frozen=True)
class Waiting:
    """A namespace with overdue tasks.

    Attributes:
        namespace: The name of the namespace.
        tasks: The number of overdue tasks.
        oldest: The due time of the oldest one.
        consumers: The number of connected consumers, or None if it is unknown.
        credit: The number of additional tasks that the consumers would accept.
        is_counted: False if counting stopped early, so that there are more than `tasks`.
    """

    namespace: str
    tasks: int
    oldest: datetime
    consumers: int | None
    credit: int
    is_counted: bool = True


@dataclass(slots=True, frozen=True)
class HeldUp:
    """A group or limit key that has due tasks but has not started any recently."""

    namespace: str
    kind: str
    """Either "group" or "limit key"."""
    name: str
    tasks: int
    oldest: datetime


@dataclass(slots=True, frozen=True)
class ErrorGroup:
    """Tasks whose last error messages are identical except for numbers. `example` is one such message."""

    example: str
    namespaces: Sequence[str]
    tasks: int
    dead: int
    died_of_late: int
    since: datetime
    last: datetime

    @property
    def search(self) -> Mapping[str, str]:
        """The console search parameters that find these tasks.

        The search text is the longest part of the error without digits, which all the tasks share. If that
        part is too short, as for ``503``, the whole example is used.
        """
        piece = max(re.split("[0-9]+", self.example), key=len).strip()
        if len(piece) < _PIECE_MIN:
            piece = self.example.strip()
        return {"ns": _named(self.namespaces), "from": "-6h", "to": "+6h", "q": f"error:{_quoted(piece)}"}


@dataclass(slots=True, frozen=True)
class PeerNow:
    """A peer's current health. `certificate_ends` is None if it has not reported a certificate."""

    name: str
    silent_since: datetime | None = None
    disk_free_bytes: int = 0
    disk_low: bool = False
    certificate_ends: datetime | None = None
    clock_ahead: timedelta = timedelta(0)
    """The offset of the peer's clock from cluster time. It is positive if the peer is ahead."""
    faults: Sequence[str] = ()
    """Descriptions of the faults that were injected into the peer."""
    disk_error: str = ""
    """The reason for `disk_low`, if it is something other than the number of free bytes."""
    state_damage: str = ""
    """The damaged shards and the first error. Empty if its state is intact."""


def _quoted(text: str) -> str:
    """Quote `text` as an exact phrase for `Trouble.search`."""
    doubled = text.replace('"', '""')
    return f'"{doubled}"'


def _named(namespaces: Iterable[str]) -> str:
    """Join namespace names with commas for `Trouble.search`, escaping commas and percent signs."""
    return ",".join(name.replace("%", "%25").replace(",", "%2C") for name in namespaces)


def late(waiting: Iterable[Waiting], now: datetime) -> list[Trouble]:
    """Return an alert for each namespace whose oldest task is overdue by at least `OVERDUE_MIN`."""
    found = []
    for one in waiting:
        age = now - one.oldest
        if age < OVERDUE_MIN:
            continue
        if one.consumers is None:
            why = "has overdue tasks"
        elif not one.consumers:
            why = "has no consumer"
        else:
            why = "has a backlog" if one.credit else "has no consumer with free capacity"
        are = "1 task is" if one.tasks == 1 else f"{one.tasks:,} tasks are"
        are = are if one.is_counted else f"more than {are}"
        text = f"{why}: {are} overdue, the oldest by {format_duration(age)}"
        search = {"ns": _named([one.namespace]), "from": f"-{age.days + 1}d", "to": "+0s", "state": "overdue"}
        found.append(Trouble("late", one.namespace, text, one.tasks, [one.namespace], search=search))
    return found


def held_up(lanes: Iterable[HeldUp]) -> list[Trouble]:
    """Return an alert for each stalled group or limit key.

    The cause may be a failing task that blocks the others, or a limit that was set deliberately.
    """
    found = []
    for lane in lanes:
        text = (
            f"has {lane.tasks:,} tasks blocked since {format_instant(lane.oldest)}: no task of "
            f"{lane.kind} {lane.name!r} has started recently"
        )
        search = {"ns": _named([lane.namespace]), "from": "-6h", "to": "+0s", "q": _quoted(lane.name)}
        search["state"] = "overdue"
        found.append(Trouble("late", lane.namespace, text, lane.tasks, [lane.namespace], search=search))
    return found


def late_schedule(namespace: str, name: str, lateness: timedelta, error: str) -> Trouble:
    """Return the alert for a late schedule. `error` is empty if the schedule only has a backlog."""
    text = f"has a late schedule: {name!r} is {format_duration(lateness)} behind"
    search = {"ns": _named([namespace]), "from": "-6h", "to": "+0s"}
    return Trouble("late", namespace, text, 0, [namespace], error, search)


def failing(groups: Iterable[ErrorGroup], tried: Mapping[str, int]) -> list[Trouble]:
    """Return alerts for errors that have caused many tasks to be retried or to become dead.

    Args:
        groups: The tasks, grouped by their last error.
        tried: The number of attempts in the last ten minutes, by namespace.
    """
    found = []
    for group in groups:
        names = group.namespaces
        about = names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more"
        waiting, tried_there = group.tasks - group.dead, sum(tried.get(name, 0) for name in names)
        kinds = (
            (
                "failing",
                waiting,
                max(TASKS_MIN, tried_there / _SHARE_OF_ATTEMPTS),
                f"has been failing since {format_instant(group.since)}: {waiting:,} tasks are waiting for a "
                "retry",
            ),
            (
                "dead",
                group.died_of_late,
                TASKS_MIN,
                f"has {group.died_of_late:,} new dead tasks in the last hour",
            ),
        )
        for state, tasks, least, text in kinds:
            if tasks >= least:
                search = {**group.search, "state": state}
                found.append(Trouble(state, about, text, tasks, names, group.example, search))
    return found


def leaderless(shards: Iterable[str]) -> list[Trouble]:
    """Return an alert for each of `shards`, which are the names of shards without a leader."""
    text = "has no leader: reads and writes are unavailable until it regains a quorum"
    return [Trouble("peer", f"shard {name}", text, 0) for name in shards]


def of_peers(peers: Sequence[PeerNow], voters: Collection[str], now: datetime) -> list[Trouble]:
    """Return alerts for peers that are unreachable or need an operator's attention.

    The checks cover injected faults, damaged state, low disk space, clock skew and certificate expiry.

    Args:
        peers: The current health of each peer.
        voters: The names of the voters, used to report how many more failures the quorum tolerates.
        now: The current time.
    """
    found = []
    there = sum(peer.silent_since is None for peer in peers if peer.name in voters)
    spare = there - (len(voters) // 2 + 1)
    for peer in peers:
        if peer.faults:
            text = f"has injected faults: {', '.join(peer.faults)}; run `z4t fault clear` to remove them"
            found.append(Trouble("peer", peer.name, text, 0))
        if peer.silent_since is not None:
            if peer.name not in voters:
                means = "it is a learner, so the quorum is not affected"
            elif spare < 0:
                means = "quorum is lost, so writes and deliveries are unavailable"
            else:
                means = (
                    "one more failure would lose quorum"
                    if not spare
                    else f"the quorum tolerates the failure of {spare} more"
                )
            text = f"has been unreachable since {format_instant(peer.silent_since)}: {means}"
            found.append(Trouble("peer", peer.name, text, 0))
            continue
        if peer.state_damage:
            text = f"has damaged state and needs a healthy replica to recover from: {peer.state_damage}"
            found.append(Trouble("peer", peer.name, text, 0))
        if peer.disk_low:
            text = f"has only {peer.disk_free_bytes / 1e6:,.0f} MB of free disk space"
            if peer.disk_error:
                text = f"is low on disk space ({peer.disk_error})"
            text += ": free up space, or purge finished tasks"
            found.append(Trouble("peer", peer.name, text, 0))
        if abs(peer.clock_ahead) >= _CLOCK_AHEAD_MIN:
            side = "behind" if peer.clock_ahead < timedelta(0) else "ahead of"
            text = f"has a clock {format_duration(abs(peer.clock_ahead))} {side} cluster time: check NTP"
            found.append(Trouble("peer", peer.name, text, 0))
        ends = peer.certificate_ends
        if ends is not None and ends - now < _CERTIFICATE_LEFT_MIN:
            text = f"has a certificate that expires at {format_instant(ends)}: renew it"
            found.append(Trouble("peer", peer.name, text, 0))
    return found
