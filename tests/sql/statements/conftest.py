"""Fixtures for the tests of SQL statements."""

from __future__ import annotations

import math

import pytest


@pytest.fixture
def exact_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not deduct the parse time from a statement's timeout, because that time depends on the load."""
    monkeypatch.setattr("z4sql.sql.statements.session._READ_SOON_MS", math.inf)
