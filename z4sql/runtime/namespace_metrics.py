"""Limits the number of namespace labels in the metrics, because clients choose the names."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from typing import Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

MAX_LABELS: Final = 200
OTHER: Final = "other"
"""The label shared by all namespaces that have no dedicated label."""
MAX_OVERDUE_LABELS: Final = 200
"""Number of additional namespaces whose oldest due age is reported by name."""
_OVERDUE_S: Final = 60.0


class NamespaceLabels:
    """The namespaces that have a dedicated label."""

    def __init__(self) -> None:
        self.assigned: set[str] = set()
        self._missing: Set[str] = frozenset()

    def assign(self, namespace: str) -> str:
        """Return the label of `namespace`, which is `OTHER` if all dedicated labels are in use."""
        if namespace in self.assigned:
            return namespace
        if len(self.assigned) >= MAX_LABELS or namespace == OTHER:
            return OTHER
        self.assigned.add(namespace)
        return namespace

    def release(self, missing: Set[str]) -> Set[str]:
        """Free the labels of the namespaces that were `missing` in this call and in the previous one.

        One call is not enough because a follower can count a create before it has applied the entry.

        Returns:
            The labels that were freed.
        """
        freed = missing & self._missing
        self._missing = missing - freed
        self.assigned -= freed
        return freed


@dataclass(slots=True)
class _Round:
    tasks: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Task counts by label and state."""
    due_tasks: Counter[str] = field(default_factory=Counter)
    ages_s: dict[str, float] = field(default_factory=dict)
    attempts_s: dict[str, float] = field(default_factory=dict)
    """The age of the oldest running attempt by label."""
    overdue: list[tuple[float, str]] = field(default_factory=list)
    """Min-heap of the age and name of the most overdue namespaces that have no dedicated label."""


class NamespaceSurvey(Collector):
    """The gauges from the leader's most recent complete pass over all namespaces."""

    def __init__(self, labels: NamespaceLabels) -> None:
        self._labels = labels
        self._pending = _Round()
        self._published = _Round()

    def add(
        self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float, due_tasks: int = 0
    ) -> None:
        """Add a namespace's counts by state, oldest due age and number of due tasks to the current pass."""
        pending, label, age_s = self._pending, self._labels.assign(namespace), oldest_due_age_s
        pending.due_tasks[label] += due_tasks
        for state, count in counts.items():
            pending.tasks[label, state] += count
        if label != namespace and age_s >= _OVERDUE_S:
            # The alert names the label, so the namespaces that can trigger it are reported by name.
            if len(pending.overdue) < MAX_OVERDUE_LABELS:
                heappush(pending.overdue, (age_s, namespace))
                return
            age_s, _ = heappushpop(pending.overdue, (age_s, namespace))
        pending.ages_s[label] = max(pending.ages_s.get(label, 0.0), age_s)

    def add_attempt(self, namespace: str, age_s: float) -> None:
        """Add the age of a namespace's oldest running attempt to the current pass."""
        label, ages_s = self._labels.assign(namespace), self._pending.attempts_s
        ages_s[label] = max(ages_s.get(label, 0.0), age_s)

    def publish(self) -> None:
        """Replace the gauges with the current pass, which drops the series of deleted namespaces."""
        self._published, self._pending = self._pending, _Round()

    def clear(self) -> None:
        """Remove all series."""
        self._published, self._pending = _Round(), _Round()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges. This runs in another thread, which is safe because a published pass is final."""
        published = self._published
        tasks = GaugeMetricFamily(
            "z4_tasks", "tasks by state, as counted by the leader", labels=["task_namespace", "state"]
        )
        for labels, count in published.tasks.items():
            tasks.add_metric(labels, count)
        yield tasks
        due = GaugeMetricFamily(
            "z4_due_tasks", "scheduled tasks whose time has come", labels=["task_namespace"]
        )
        for label, count in published.due_tasks.items():
            due.add_metric([label], count)
        yield due
        ages = GaugeMetricFamily(
            "z4_oldest_due_age_seconds", "how long the oldest due task has waited", labels=["task_namespace"]
        )
        for label, age_s in (published.ages_s | {name: age_s for age_s, name in published.overdue}).items():
            ages.add_metric([label], age_s)
        yield ages
        attempts = GaugeMetricFamily(
            "z4_longest_attempt_seconds",
            "how long the oldest running attempt has run",
            labels=["task_namespace"],
        )
        for label in published.ages_s | published.attempts_s:
            attempts.add_metric([label], published.attempts_s.get(label, 0.0))
        yield attempts
