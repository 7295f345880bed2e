"""Tests for the limit on the number of namespaces that get their own label in the metrics."""

from __future__ import annotations

from z4sql.runtime.namespace_metrics import (
    MAX_LABELS,
    MAX_OVERDUE_LABELS,
    OTHER,
    NamespaceLabels,
    NamespaceSurvey,
)


def run_survey(survey: NamespaceSurvey, ages_s: dict[str, float]) -> list[dict[str, float]]:
    """Report namespaces with one task each to `survey`, and return the resulting metrics.

    `ages_s` maps each namespace to the seconds for which its task has been due. The result has two mappings
    by namespace label: the task counts and the ages.
    """
    for name, age_s in ages_s.items():
        survey.add(name, {"scheduled": 1}, age_s)
    survey.publish()
    gauges = [gauge for gauge in survey.collect() if gauge.name in ("z4_tasks", "z4_oldest_due_age_seconds")]
    return [{one.labels["task_namespace"]: one.value for one in gauge.samples} for gauge in gauges]


def test_overdue_namespaces_beyond_the_limit_are_reported() -> None:
    survey = NamespaceSurvey(NamespaceLabels())
    idle = {f"idle{number}": 0.0 for number in range(2 * MAX_LABELS)}
    tasks, ages_s = run_survey(survey, idle | {"recent": 5, "stuck": 700})
    assert (ages_s["stuck"], ages_s[OTHER], tasks[OTHER]) == (700, 5, MAX_LABELS + 2)
    stuck = {f"stuck{number}": 1_000.0 + number for number in range(MAX_OVERDUE_LABELS + 10)}
    _, ages_s = run_survey(survey, idle | stuck)
    assert len(ages_s) == MAX_LABELS + MAX_OVERDUE_LABELS + 1
    assert ages_s[OTHER] == 1_009 and "stuck" not in ages_s


def test_label_is_freed_when_its_namespace_is_missing_twice_in_a_row() -> None:
    labels = NamespaceLabels()
    for number in range(MAX_LABELS):
        labels.assign(str(number))
    assert not labels.release({"0", "1"}) and labels.assign("new") == OTHER
    assert labels.release({"0"}) == {"0"} and labels.assign("new") == "new"
