"""Tests for the limit on the number of namespaces that get their own label in the metrics."""

import random
from collections import Counter

import pytest

from z4sql.runtime.namespace_metrics import (
    MAX_LABELS,
    MAX_OVERDUE_LABELS,
    OTHER,
    NamespaceGauges,
    NamespaceLabels,
)


def build_unrelated_names(count: int) -> list[str]:
    """Return names without a common prefix, whose labels are never reassigned."""
    return [chr(0x100 + number) for number in range(count)]


def run_metrics_pass(collector: NamespaceGauges, ages_s: dict[str, float]) -> list[dict[str, float]]:
    """Report namespaces with one task each to `collector`, and return the resulting metrics.

    `ages_s` maps each namespace to the seconds for which its task has been due. The result has two mappings
    by namespace label: the task counts and the ages.
    """
    for name, age_s in ages_s.items():
        collector.add(name, {"scheduled": 1}, age_s)
    collector.publish()
    gauges = [
        gauge for gauge in collector.collect() if gauge.name in ("z4_tasks", "z4_oldest_due_age_seconds")
    ]
    return [{one.labels["task_namespace"]: one.value for one in gauge.samples} for gauge in gauges]


def test_overdue_namespaces_beyond_the_limit_are_reported() -> None:
    collector = NamespaceGauges(NamespaceLabels())
    idle = dict.fromkeys(build_unrelated_names(2 * MAX_LABELS), 0.0)
    tasks, ages_s = run_metrics_pass(collector, idle | {"recent": 5, "stuck": 700})
    assert (ages_s["stuck"], ages_s[OTHER], tasks[OTHER]) == (700, 5, MAX_LABELS + 2)
    stuck = {f"stuck{number}": 1_000.0 + number for number in range(MAX_OVERDUE_LABELS + 10)}
    _, ages_s = run_metrics_pass(collector, idle | stuck)
    assert len(ages_s) == MAX_LABELS + MAX_OVERDUE_LABELS + 1
    assert ages_s[OTHER] == 1_009 and "stuck" not in ages_s


def test_label_is_freed_when_its_namespace_is_missing_twice_in_a_row() -> None:
    labels = NamespaceLabels()
    for name in ("0", "1", *build_unrelated_names(MAX_LABELS)):
        labels.assign(name)
    assert not labels.release({"0", "1"}) and labels.assign("new") == OTHER
    assert labels.release({"0"}) == {"0"} and labels.assign("new") == "new"


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("flooder", ["a_", "shop.", "team_a.", "team_b"])
def test_tenant_with_many_namespaces_cannot_take_the_labels_of_others(seed: int, flooder: str) -> None:
    labels, generator = NamespaceLabels(), random.Random(seed)
    flood = [flooder + generator.randbytes(generator.randint(2, 9)).hex() for _ in range(3 * MAX_LABELS)]
    others = ["mail", "shop", "team_", *(f"team_c.task{number}" for number in range(40))]
    names, exported = flood + others, set[str]()
    for _ in range(2):
        exported |= set(map(labels.assign, names))
        exported -= labels.release(frozenset())
        generator.shuffle(names)
    assert list(map(labels.assign, others)) == others
    assert exported == labels.assigned | {OTHER} and len(labels.assigned) == MAX_LABELS


def test_labels_of_tenants_above_their_share_are_divided_equally_and_stay_assigned() -> None:
    labels = NamespaceLabels()
    names = [f"team_{team}.{number}" for team in "ab" for number in range(2 * MAX_LABELS)]
    for name in names * 5:
        labels.assign(name)
    labels.release(frozenset())
    assigned = set(labels.assigned)
    assert Counter(name[:6] for name in assigned) == {"team_a": MAX_LABELS // 2, "team_b": MAX_LABELS // 2}
    assert set(map(labels.assign, names)) == assigned | {OTHER} and not labels.release(frozenset())


@pytest.mark.parametrize("length", [31, 32, 33, 250])
def test_long_names_share_the_labels_and_release_them(length: int) -> None:
    labels = NamespaceLabels()
    for team in "ab":
        for number in range(2 * MAX_LABELS):
            labels.assign(f"{team * length}{number or ''}")
    assert Counter(name[0] for name in labels.assigned) == dict.fromkeys("ab", MAX_LABELS // 2)
    for _ in range(2):
        labels.release(set(labels.assigned))
    assert not labels.assigned
