"""Tests that the server notices the progress of a client that reads 80 KB per second."""

import socket
import ssl
import sys
import time
from pathlib import Path

import pymysql
import pytest
import uvloop

from tests.mysql.wire.peer import server_tls, serving_in_thread
from tests.waiting import HANG_TIMEOUT_S
from z4sql.mysql.result import StallClock
from z4sql.mysql.wire.stream import WireSettings
from z4sql.sql.executor.admission import MAX_STALL_S

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(sys.platform != "linux", reason="other kernels buffer differently"),
]

BYTES_PER_S = 80_000
READ_BYTES = 8_192
TOTAL_BYTES = 700_000


@pytest.mark.parametrize(
    ("statement", "fast_bytes"),
    [
        pytest.param("rows 10000000", 0, id="short"),
        pytest.param(f"text{' 1000000' * 12}", 0, id="long"),
        pytest.param(f"text{' 1000000' * 60}", 16_000_000, id="fast at first"),
    ],
)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_server_notices_progress_before_a_slow_reader_counts_as_stalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, statement: str, fast_bytes: int, has_tls: bool
) -> None:
    """The test counts the bytes that the client reads during each wait of the server, not the seconds."""
    wait_count = 0
    unnoticed_s = 0.0
    start = StallClock.start

    def count_wait(clock: StallClock) -> None:
        nonlocal wait_count, unnoticed_s
        unnoticed_s = clock.unnoticed_s
        wait_count += 1
        start(clock)

    monkeypatch.setattr(StallClock, "start", count_wait)
    # Python from conda-forge lacks this constant.
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    client_tls = None
    settings = WireSettings()
    if has_tls:
        settings = WireSettings(tls=server_tls(tmp_path))
        client_tls = ssl.create_default_context(cafile=tmp_path / "cert.pem")
        client_tls.check_hostname = False

    with (
        serving_in_thread(settings=settings, new_loop=uvloop.new_event_loop) as (port, _),
        pymysql.connect(host="127.0.0.1", port=port, user="root", ssl=client_tls) as connection,
    ):
        client = connection._sock
        client.sendall((len(statement) + 1).to_bytes(4, "little") + b"\x03" + statement.encode())

        # Fast reads make the client's kernel enlarge its buffer.
        while fast_bytes > 0:
            fast_bytes -= len(client.recv(1 << 20))

        unnoticed_bytes = 0
        for _ in range(TOTAL_BYTES // READ_BYTES):
            earlier_count = wait_count
            unnoticed_bytes += len(client.recv(READ_BYTES))
            time.sleep(READ_BYTES / BYTES_PER_S / 4)

            # On a busy machine, the server may need any time to use the space that is already free.
            deadline_s = time.monotonic() + HANG_TIMEOUT_S
            while unnoticed_bytes > BYTES_PER_S * (MAX_STALL_S + unnoticed_s) and wait_count == earlier_count:
                assert time.monotonic() < deadline_s, f"the server has not noticed {unnoticed_bytes} bytes"
                time.sleep(0.01)

            if wait_count > earlier_count:
                unnoticed_bytes = 0


@pytest.mark.parametrize(("sent_bytes", "stalled_s"), [(0, 40), (320_000, 39), (10**12, 10)])
def test_reader_that_has_stopped_counts_as_stalled_after_a_bounded_time(monkeypatch, sent_bytes, stalled_s):
    clock = StallClock()
    clock.sent_bytes = sent_bytes
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", iter([100.0, 140.0]).__next__)
        clock.start()
        assert clock.stalled_s == stalled_s
