"""Shared fixtures for the Celery tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from kombu import pools


@pytest.fixture(scope="module", autouse=True)
def close_pooled_connections() -> Iterator[None]:
    """Close kombu's process-wide pools, whose connections would keep watching a cluster that has stopped."""
    yield
    pools.reset()
