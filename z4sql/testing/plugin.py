"""Fixtures for pytest. Add ``pytest_plugins = ["z4sql.testing.plugin"]`` to the top-level conftest.py."""

from collections.abc import Iterator

import pytest

from z4sql.testing.cluster import TestCluster


@pytest.fixture
def z4_cluster() -> Iterator[TestCluster]:
    """Provide a new, empty cluster for one test. Advancing its clock does not affect other tests."""
    with TestCluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def z4_shared_cluster() -> Iterator[TestCluster]:
    """Provide one cluster that all tests of a session share. Use a separate namespace in each test."""
    with TestCluster() as cluster:
        yield cluster
