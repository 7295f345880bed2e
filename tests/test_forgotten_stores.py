"""Tests that a store that one test leaves open cannot stall a later test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcore.core.errors import StoreClosed
from raftcore.storage.kv import Store


@pytest.fixture(scope="module")
def forgotten() -> Iterator[list[Store]]:
    """Collect stores, and check that they are closed after the fixtures of each test have finished."""
    stores: list[Store] = []
    yield stores
    for store in stores:
        with pytest.raises(StoreClosed):
            store.get(b"key")


def test_store_is_closed_when_its_test_finishes(forgotten: list[Store], tmp_path: Path) -> None:
    forgotten.append(Store.open(tmp_path / "store", wal=False))
    assert forgotten[0].get(b"key") is None
