"""Fixtures for the tests of SQL statements."""

import math

import pytest


@pytest.fixture
def exact_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each statement its full timeout, so that tests can assert the exact value.

    The server normally subtracts a long parsing time from the timeout, and that time depends on the machine's
    load.
    """
    monkeypatch.setattr("z4sql.mysql.statements.session._READ_SOON_MS", math.inf)
