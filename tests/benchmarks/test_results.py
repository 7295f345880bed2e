"""The README and the advice on sizing state the figures that follow from the published results."""

import statistics

import pytest

from benchmarks.results import load_results, sizing
from tests.documents.pages import DOCS, README, Page

SIZING_GUIDE = Page(DOCS / "how-to" / "size-a-peer.md")


def read_words(page: Page) -> str:
    """Return the prose of a page without its line breaks."""
    return " ".join(page.prose.split())


def test_sizing_guide_plans_for_the_derived_rates() -> None:
    typed_rate = sizing.plan_task_rate("z4")
    celery_rate = sizing.plan_task_rate("Celery on z4")
    operation_rate = sizing.plan_operation_rate()

    text = read_words(SIZING_GUIDE)
    assert f"Plan for {typed_rate:,} typed tasks or {celery_rate:,} Celery tasks per second" in text
    assert f"plan for {operation_rate:,} operations per second" in text


def test_sizing_guide_plans_for_the_derived_disk_space() -> None:
    assert f"| 1 million | 2 GB | {sizing.plan_disk_gib()} GiB |" in SIZING_GUIDE.prose


@pytest.mark.parametrize(
    ("system", "rival"), [("z4", "Awa, canonical storage"), ("Celery on z4", "Celery on RabbitMQ")]
)
def test_readme_states_the_median_rates_and_calls_them_equal_if_the_ratios_include_1(
    system: str, rival: str
) -> None:
    report = load_results("apps")
    own_rate = statistics.median(report.get_samples(sizing.PEAK_LOAD, "Tasks per second", system))
    rival_rate = statistics.median(report.get_samples(sizing.PEAK_LOAD, "Tasks per second", rival))
    ratios = report.compute_ratios(sizing.PEAK_LOAD, "Tasks per second", system, rival)

    cells = f"| {own_rate:,.0f} | {rival_rate:,.0f} with "
    (row,) = [line for line in README.prose.splitlines() if cells in line]
    assert row.endswith("| Equal |") == (min(ratios) <= 1 <= max(ratios))
