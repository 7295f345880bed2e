"""Follows docs/quickstart.md with a real peer, and checks the metrics reference against that peer."""

import re
import urllib.request
from collections.abc import Iterator

import pytest

from tests.documents.outputs import match_output
from tests.documents.pages import DOCS, Page
from tests.documents.quickstart import Quickstart
from tests.documents.reference_pages import find_metrics
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.fixture(scope="module")
def quickstart(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Quickstart]:
    with Quickstart(tmp_path_factory.mktemp("quickstart")) as started:
        yield started


@pytest.mark.essential
def test_quickstart_runs_a_task_and_diagnoses_a_failure(quickstart: Quickstart) -> None:
    quickstart.follow()


def test_development_server_prints_the_banner_of_the_installation_page(quickstart: Quickstart) -> None:
    shown = Page(DOCS / "install.md").find_block("z4 is ready").code
    pattern = shown.replace("/tmp/", "...").replace("3306", str(quickstart.sql_port))
    assert match_output(pattern, quickstart.banner) is not None, quickstart.banner


def test_metrics_reference_lists_every_exported_metric_with_its_type(quickstart: Quickstart) -> None:
    with urllib.request.urlopen(f"http://{quickstart.address}/metrics", timeout=HANG_TIMEOUT_S) as response:
        exported = dict(re.findall(r"^# TYPE (\w+) (\w+)$", response.read().decode(), re.MULTILINE))
    # A name inherited from the Go server is exported both with and without the prefix.
    current = {
        name: kind
        for name, kind in exported.items()
        if name.startswith(("z4_", "grpc_")) and not name.endswith("_created")
        if not (name.startswith("z4_") and name.removeprefix("z4_") in exported)
    }
    assert {metric.name: metric.kind for metric in find_metrics()} == current
