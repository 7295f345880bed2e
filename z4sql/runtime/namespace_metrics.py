"""Per-namespace metrics with bounded cardinality.

Clients can create any number of namespaces, so only a limited number of them get their own label value.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from heapq import heappush, heappushpop
from typing import Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

MAX_LABELS: Final = 200
OTHER: Final = "other"
"""The metric label value for all namespaces that exceed the limit of `MAX_LABELS` individual values."""
MAX_OVERDUE_LABELS: Final = 200
"""Maximum number of overdue namespaces that are reported by name in addition to the usual `MAX_LABELS`.

This applies only to the metric for how long the oldest due task has waited.
"""
_OVERDUE_S: Final = 60.0
_MAX_PREFIX_CHARACTERS: Final = 32
"""The length of the longest prefix that has its own share of the labels. It limits the work for each name."""


def _list_branches(namespace: str) -> Iterator[tuple[str, str]]:
    """Yield each prefix of a name with its next character, and the longest one with the rest of the name.

    For "ab", the pairs are ("", "a"), ("a", "b") and ("ab", ""). They are a path in a trie of names.
    """
    length = min(len(namespace), _MAX_PREFIX_CHARACTERS)
    for at in range(length):
        yield namespace[:at], namespace[at]
    yield namespace[:length], namespace[length:]


class NamespaceLabels:
    """Chooses the metric label value for each namespace, to limit the number of time series.

    Up to `MAX_LABELS` namespaces are reported under their own name. All further ones are reported as `OTHER`.
    A tenant's namespaces have a common prefix, so the labels are divided equally wherever names diverge. A
    tenant with many namespaces then gets only its share, and the labels that the others do not need.
    """

    def __init__(self) -> None:
        self.assigned: set[str] = set()
        self._missing: Set[str] = frozenset()
        self._branches: dict[str, Counter[str]] = defaultdict(Counter)
        """For each prefix, the number of assigned names in each branch. See `_list_branches`."""
        self._displaced: set[str] = set()

    def assign(self, namespace: str) -> str:
        """Return the metric label value for `namespace`.

        The value is the namespace's own name, or `OTHER` if all labels are taken and no other prefix has more
        than its share of them.
        """
        if namespace in self.assigned:
            return namespace
        if namespace == OTHER:
            return OTHER

        if len(self.assigned) >= MAX_LABELS:
            displaced = self._find_excess(namespace)
            if displaced is None:
                return OTHER
            self._remove(displaced)
            self._displaced.add(displaced)

        self.assigned.add(namespace)
        for prefix, branch in _list_branches(namespace):
            self._branches[prefix][branch] += 1
        return namespace

    def _find_excess(self, namespace: str) -> str | None:
        """Return an assigned name whose prefix has more labels than that of `namespace` would, or None."""
        for prefix, branch in _list_branches(namespace):
            counts = self._branches.get(prefix)
            if counts is None:
                break
            # Moving a label makes the shares more equal only if another branch has at least two more.
            if max(counts.values()) > counts[branch] + 1:
                return self._follow_largest_branches(prefix)
        return None

    def _follow_largest_branches(self, prefix: str) -> str:
        """Return the assigned name that is reached by always taking the branch with the most labels."""
        name = prefix
        while name in self._branches:
            [(largest, _)] = self._branches[name].most_common(1)
            if not largest:
                break  # An empty branch ends a name.
            name += largest
        return name

    def _remove(self, namespace: str) -> None:
        self.assigned.remove(namespace)
        for prefix, branch in _list_branches(namespace):
            counts = self._branches[prefix]
            counts[branch] -= 1
            if not counts[branch]:
                del counts[branch]
            if not counts:
                del self._branches[prefix]

    def release(self, missing: Set[str]) -> Set[str]:
        """Stop reporting deleted namespaces by name, so that other namespaces can take their place.

        A namespace is treated as deleted only if it is missing in two consecutive calls. A new namespace can
        appear to be missing once, because a follower may count its first task before the local replica
        contains the namespace.

        Args:
            missing: The namespaces that are reported by name but do not exist in the local replica.

        Returns:
            The namespaces that are no longer reported by name, including those that `assign` has displaced.
        """
        freed = missing & self._missing
        self._missing = missing - freed
        for namespace in freed:
            self._remove(namespace)

        # A displaced namespace may have been assigned again since.
        displaced = self._displaced - self.assigned
        self._displaced = set()
        return freed | displaced


@dataclass(slots=True)
class _Statistics:
    """The values that one pass over all namespaces collects."""

    tasks: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of tasks, keyed by namespace label and task state."""
    due_tasks: Counter[str] = field(default_factory=Counter)
    merged: int = 0
    """The number of namespaces that are reported as `OTHER`."""
    ages_s: dict[str, float] = field(default_factory=dict)
    attempts_s: dict[str, float] = field(default_factory=dict)
    """How long the longest-running task attempt has been running, in seconds, keyed by namespace label."""
    overdue: list[tuple[float, str]] = field(default_factory=list)
    """The most overdue of the namespaces that would otherwise be reported as `OTHER`.

    This is a min-heap of pairs: the waiting time of the oldest due task in seconds, and the namespace.
    """


class NamespaceGauges(Collector):
    """A Prometheus collector for per-namespace gauges, such as task counts.

    The leader periodically scans all namespaces and passes their statistics to `add`. The new values become
    visible together when it calls `publish`.
    """

    def __init__(self, labels: NamespaceLabels) -> None:
        self._labels = labels
        self._pending = _Statistics()
        self._published = _Statistics()

    def add(
        self, namespace: str, counts: Mapping[str, int], oldest_due_age_s: float, due_tasks: int = 0
    ) -> None:
        """Record the statistics of one namespace. They are exported after the next call of `publish`.

        Args:
            namespace: The name of the namespace.
            counts: The number of tasks in each state.
            oldest_due_age_s: How long the oldest due task has been waiting, in seconds.
            due_tasks: The number of tasks that are due.
        """
        pending = self._pending
        label = self._labels.assign(namespace)

        pending.due_tasks[label] += due_tasks
        if label == OTHER:
            pending.merged += 1
        for state, count in counts.items():
            pending.tasks[label, state] += count

        age_s = oldest_due_age_s
        if label != namespace and age_s >= _OVERDUE_S:
            # The alert names the label, so the namespaces that can trigger it are reported by name.
            if len(pending.overdue) < MAX_OVERDUE_LABELS:
                heappush(pending.overdue, (age_s, namespace))
                return
            # The heap is full, so its least overdue namespace, which may be this one, counts toward `OTHER`.
            age_s, _ = heappushpop(pending.overdue, (age_s, namespace))
        pending.ages_s[label] = max(pending.ages_s.get(label, 0.0), age_s)

    def add_attempt(self, namespace: str, age_s: float) -> None:
        """Record that a task attempt in `namespace` has been running for `age_s` seconds.

        The highest value is exported after the next call of `publish`.
        """
        label = self._labels.assign(namespace)
        ages_s = self._pending.attempts_s
        ages_s[label] = max(ages_s.get(label, 0.0), age_s)

    def publish(self) -> None:
        """Export the statistics that were added since the previous call.

        They replace all earlier values, so the time series of deleted namespaces disappear.
        """
        self._published = self._pending
        self._pending = _Statistics()

    def clear(self) -> None:
        """Discard all statistics, so that no per-namespace gauge values are exported."""
        self._published = _Statistics()
        self._pending = _Statistics()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the gauges for a Prometheus scrape.

        This method runs in another thread. It needs no lock, because `publish` replaces the exported values
        as a whole and never modifies them.
        """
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
            "z4_oldest_due_age_seconds",
            "how long the oldest due task has waited, except during a pause or another expected wait",
            labels=["task_namespace"],
        )
        overdue_ages_s = {namespace: age_s for age_s, namespace in published.overdue}
        for label, age_s in (published.ages_s | overdue_ages_s).items():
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

        yield GaugeMetricFamily(
            "z4_unlabeled_namespaces", "namespaces that are reported together as other", published.merged
        )
