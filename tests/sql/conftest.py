"""Shared fixtures for the SQL tests: an empty query service, and z4 and MySQL for comparisons."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.mysql.reference.comparison import MySqlRunner, Z4Runner
from tests.mysql.reference.reference_server import ReferenceServer, initialized_data, server_program
from tests.sql.service import create_service
from tests.tasks.stores import open_machine
from z4sql.mysql.context import ResourceLimits
from z4sql.sql.executor.executor import QueryService
from z4sql.sql.scan.limits import QueryLimits


@pytest.fixture(scope="module", autouse=True)
def disable_default_statement_timeout() -> Iterator[None]:
    """Let queries in this process run for any time, unless the test sets a short timeout.

    On a busy machine, a large query can exceed the default timeout.
    """
    initialize = QueryLimits.__init__

    def initialize_without_default(self: QueryLimits, limits: ResourceLimits | None = None) -> None:
        limits = limits or ResourceLimits()
        # A session deducts the time for parsing, so the default does not always arrive unchanged.
        is_default = limits.execution_time_ms > ResourceLimits().execution_time_ms / 2
        initialize(self, replace(limits, execution_time_ms=0) if is_default else limits)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(QueryLimits, "__init__", initialize_without_default)
        yield


@pytest.fixture
def service(tmp_path: Path) -> Iterator[QueryService]:
    """Provide a query service over an empty store."""
    machine = open_machine(tmp_path / "state", offset_us=0)
    created, _ = create_service(machine)
    yield created
    created.close()
    machine.close()


@pytest.fixture(scope="session")
def reference_server(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ReferenceServer]:
    """Provide a real MySQL server, or skip the test if none is installed."""
    assert pytestconfig.getoption("--tier") != "main", "a test that needs MySQL must be marked `system`"
    program = server_program()
    if program is None:
        pytest.skip("there is no MySQL to compare with: tests/mysql/reference/fetch_mysql .mysql")
    own = tmp_path_factory.getbasetemp()
    server = ReferenceServer(
        program, initialized_data(program, own.parent if "PYTEST_XDIST_WORKER" in os.environ else own)
    )
    yield server
    server.close()


@pytest.fixture(scope="module")
def ours(request: pytest.FixtureRequest) -> Iterator[Z4Runner]:
    """Provide a runner that executes queries with z4's SQL engine on the ``ROWS`` of the test module."""
    created = Z4Runner(request.module.ROWS)
    yield created
    created.close()


@pytest.fixture(scope="module")
def theirs(request: pytest.FixtureRequest, reference_server: ReferenceServer) -> Iterator[MySqlRunner]:
    """Provide a MySQL connection with a table that holds the ``ROWS`` of the test module."""
    created = MySqlRunner(reference_server, request.module.ROWS)
    yield created
    created.close()
