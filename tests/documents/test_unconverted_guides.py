"""Runs the Python blocks of each guide in unconverted_guides.txt as one module, and then its SQL blocks."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pymysql
import pytest

from tests.documents.example_runner import OUTPUT
from tests.documents.pages import ROOT, UNCONVERTED_GUIDES, Page
from tests.documents.sql_examples import try_execute
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.server.config import without_settings
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system


class Examples:
    """Runs examples against one peer."""

    def __init__(self, cluster: TestCluster, runner: subprocess.Popen[str]) -> None:
        self._cluster = cluster
        self._runner = runner

    def find_errors(self, guide: Page, directory: Path) -> str:
        """Reset the peer, run the examples of a guide, and return their errors or an empty string."""
        self._reset()
        if guide.find_examples("python"):
            print(json.dumps([str(guide.path), str(directory)]), file=self._runner.stdin, flush=True)
            if exit_code := int(self._runner.stdout.readline()):
                return f"exit code {exit_code}\n{(directory / OUTPUT).read_text()}"
        return "\n".join(self._run_statements(guide)) if guide.find_examples("sql") else ""

    def _reset(self) -> None:
        client = self._cluster.client
        for quota in list(client.quotas.list()):
            client.quotas.delete(quota.namespace)
        for namespace in list(client.namespaces.list()):
            client.namespaces.delete(namespace.name, force=True)
        for key in list(client.keys.list()):
            client.keys.delete(key.key)

    def _connect(self) -> pymysql.Connection | None:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(host="127.0.0.1", port=self._cluster.sql_port, user="root", database="z4")
        return None

    def _run_statements(self, guide: Page) -> Iterator[str]:
        with wait_for(self._connect, "the SQL port") as connection, connection.cursor() as cursor:
            for block in guide.find_examples("sql"):
                statements = re.split(r"; *(?:-- .*)?$", block.code, flags=re.MULTILINE)
                for statement in filter(str.strip, statements):
                    try:
                        wait_for(partial(try_execute, cursor, statement), "the SQL replica")
                    except pymysql.Error as error:
                        yield f"{guide.path.name}:{block.line}: {error}"


@pytest.fixture(scope="module")
def examples(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Examples]:
    archive = {"Z4_ARCHIVE_LOCATION": str(tmp_path_factory.mktemp("archive"))}
    environment = without_settings(os.environ)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("z4sql.testing.cluster.without_settings", lambda _: environment | archive)
        with (
            TestCluster(rpc_timeout=HANG_TIMEOUT_S) as cluster,
            subprocess.Popen(
                [sys.executable, "-m", "tests.documents.example_runner"],
                cwd=ROOT,
                env=environment | {"Z4_ENDPOINT": cluster.address, "SHOP_KEY": "A" * 43 + "="},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            ) as runner,
        ):
            patch.undo()
            yield Examples(cluster, runner)


@pytest.mark.parametrize(
    "guide",
    [guide for guide in UNCONVERTED_GUIDES if guide.find_examples("python") or guide.find_examples("sql")],
    ids=str,
)
def test_examples_run(guide: Page, examples: Examples, tmp_path: Path) -> None:
    if errors := examples.find_errors(guide, tmp_path):
        pytest.fail(errors, pytrace=False)
