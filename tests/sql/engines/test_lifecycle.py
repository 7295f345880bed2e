"""Tests the choice between forking and spawning engine processes."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from structlog.testing import capture_logs

from z4sql.sql.engines.lifecycle import StartMethod, choose_start_method


@pytest.mark.linux
def test_process_with_a_thread_does_not_fork_and_logs_the_reason() -> None:
    with capture_logs() as entries, ThreadPoolExecutor(1) as thread:
        thread.submit(threading.get_ident).result()
        assert choose_start_method() is StartMethod.SPAWN

    assert [entry["event"] for entry in entries] == ["engine_fork_disabled"]
