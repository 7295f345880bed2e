"""Shared fixtures for the Celery tests."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from kombu import pools

from z4sql.testing import TestCluster


@pytest.fixture(scope="module", autouse=True)
def close_pooled_connections() -> Iterator[None]:
    """Close kombu's process-wide pools, whose connections would keep watching a cluster that has stopped."""
    yield
    pools.reset()


@pytest.fixture
def private_shop(private_cluster: TestCluster) -> Iterator[Any]:
    """Provide an application without a worker, on a cluster whose clock the test may advance."""
    # The import registers shared tasks, which the tests of `make test` must not see.
    from tests.contrib.celery.application import Shop

    created = Shop(private_cluster)
    with created.app:
        yield created
