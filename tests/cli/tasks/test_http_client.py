"""Tests for ``z4 push`` as an HTTP client, against real HTTP servers."""

import gzip
import re
import socket
import ssl
import subprocess
import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.cli.tasks.endpoints import create_endpoint
from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.certificates import create_certificates
from z4sql.cli.base.errors import CommandError
from z4sql.cli.tasks import throttle
from z4sql.cli.tasks.throttle import Throttle
from z4sql.client import Retry, Snooze, Task, Worker, current_attempt
from z4sql.proto import z4_pb2 as pb
from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

TASK = Task._from_message(pb.Task(id="a", deliver_at=datetime.now(UTC), created_at=datetime.now(UTC)))
GZIP = {"content-encoding": "gzip"}
RESPONSES = {
    "ok": (200, {}, b"thanks"),
    "gzip": (200, GZIP, gzip.compress(b"thanks" * 100)),
    "bomb": (200, GZIP, gzip.compress(bytes(5_000_000))),
    "corrupt": (200, GZIP, b"not gzip"),
    "drip": (200, {"content-length": "4000"}, b""),
    "moved": (308, {"location": "/ok"}, b""),
    "loop": (307, {"location": "/loop"}, b""),
    "away": (307, {"location": "http://elsewhere.example/ok"}, b""),
    "echo": (401, {}, b"unknown key sesame-2"),
    "busy": (429, {"retry-after": "600"}, b""),
    "down": (502, {"retry-after": "600"}, b""),
    **{str(status): (status, {}, b"") for status in (413, 429, 500, 502, 503, 504)},
}


class Server(ThreadingHTTPServer):
    """A test HTTP server that records its requests. The last segment of the path selects the response."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, dict[str, str]]] = []
        self.tls: ssl.SSLContext | None = None

    def get_request(self):
        connection, address = super().get_request()
        return self.tls.wrap_socket(connection, server_side=True) if self.tls else connection, address


class Handler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.server.requests.append((self.path, {k.lower(): v for k, v in self.headers.items()}))
        self.close_connection = self.path in ("/413", "/crash")
        if self.path == "/crash":
            return

        status, headers, body = RESPONSES[self.path.rpartition("/")[2]]
        self.send_response(status)
        for name, value in {"content-length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        with suppress(OSError):
            self.wfile.write(body)
            while self.path == "/drip":
                self.wfile.write(b".")
                time.sleep(0.1)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with Server() as started:
        threading.Thread(target=started.serve_forever, args=(0.02,)).start()
        yield started
        started.shutdown()


def basic(credentials: str) -> str:
    return f"Basic {b64encode(credentials.encode()).decode()}"


def test_credentials_and_headers_are_sent_but_not_stored(server: Server, tmp_path: Path) -> None:
    (file := tmp_path / "headers").write_text("X-Api-Key: sesame-1\n")
    url = f"http://shop:p%40ss@{server.address}/echo"
    endpoint = create_endpoint(url, "--header", "X-Team: a:b", "--header-file", file)
    file.write_text("\nX-Api-Key: sesame-2\n")
    with pytest.raises(Retry, match=r"unknown key \*\*\*"):
        endpoint.post(TASK)
    ((_, headers),) = server.requests
    assert (headers["authorization"], headers["host"]) == (basic("shop:p@ss"), server.address)
    assert (headers["x-team"], headers["x-api-key"]) == ("a:b", "sesame-2")
    assert headers["user-agent"].startswith("z4-push/")


@pytest.mark.parametrize(
    "flags",
    [
        *(("--header", text) for text in ("SECRET", "a: SECRET\r\nb: c", "Webhook-Id: SECRET")),
        *(
            (f"--{flag}", "/missing")
            for flag in ("header-file", "endpoint-ca", "endpoint-cert", "endpoint-key")
        ),
    ],
)
def test_invalid_option_is_a_usage_error_without_the_secret(flags: tuple[str, str]) -> None:
    with pytest.raises(CommandError) as raised:
        create_endpoint("https://example.com/", *flags)
    assert "SECRET" not in str(raised.value)


def test_proxy_is_taken_from_the_environment(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"me:pw@{server.address}")
    for host in ("shop:sesame@hooks.example", server.address):
        assert create_endpoint(f"http://{host}/ok").post(TASK) == b"thanks"
    assert [(path, headers.get("proxy-authorization")) for path, headers in server.requests] == [
        ("http://hooks.example/ok", basic("me:pw")),
        ("/ok", None),
    ]


def test_custom_ca_and_client_certificate_are_used(server: Server, tmp_path: Path) -> None:
    create_certificates(tmp_path, ["a"], ["127.0.0.1"])
    ca, certificate, key = (tmp_path / name for name in ("ca.crt", "a.crt", "a.key"))
    server.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    server.tls.load_cert_chain(certificate, key)
    server.tls.verify_mode = ssl.CERT_REQUIRED
    url, flags = f"https://{server.address}/ok", ("--endpoint-cert", certificate, "--endpoint-key", key)
    with pytest.raises(Snooze):
        create_endpoint(url, *flags).post(TASK)
    with pytest.raises(Snooze, match="ALERT"):
        create_endpoint(url, "--endpoint-ca", ca).post(TASK)
    assert create_endpoint(url, "--endpoint-ca", ca, *flags).post(TASK) == b"thanks"


@pytest.mark.system
def test_ca_without_a_key_usage_is_trusted_in_the_system_store(server, tmp_path, monkeypatch) -> None:
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for command in (
        f"req -x509 {key} -subj /CN=company -keyout ca.key -out ca.crt",
        f"req -x509 {key} -subj /CN=hooks -keyout a.key -out a.crt -CA ca.crt -CAkey ca.key "
        "-addext subjectAltName=IP:127.0.0.1",
    ):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    server.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.tls.load_cert_chain(tmp_path / "a.crt", tmp_path / "a.key")

    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    assert create_endpoint(f"https://{server.address}/ok").post(TASK) == b"thanks"


def test_large_body_that_is_rejected_unread_uses_an_attempt(server: Server, tmp_path: Path) -> None:
    create_certificates(tmp_path, ["a"], ["127.0.0.1"])
    server.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.tls.load_cert_chain(tmp_path / "a.crt", tmp_path / "a.key")
    # Closing a connection with unread data discards a response that the server has not sent yet.
    server.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    # The buffers of the loopback interface would absorb a smaller body.
    large = replace(TASK, payload=bytes(32 << 20), metadata={"content-type": "image/png"})
    endpoint = create_endpoint(f"https://{server.address}/413", "--endpoint-ca", tmp_path / "ca.crt")
    with pytest.raises(Retry, match="HTTP 413"):
        endpoint.post(large)


@pytest.mark.parametrize(
    ("path", "verdict", "pauses"),
    [
        *((path, Snooze, 2) for path in ("429", "503")),
        *((path, Retry, 2) for path in ("502", "504", "crash")),
        ("500", Retry, 0),
    ],
)
def test_only_the_first_refusal_of_a_task_pauses_the_others(
    server: Server,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    path: str,
    verdict: type[Exception],
    pauses: int,
) -> None:
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(throttle, "time", clock)
    endpoint = create_endpoint(f"http://{server.address}/{path}")

    verdicts = []
    for task_id, now_s in (("a", 10), ("a", 20), ("a", 30), ("a", 50), ("a", 9_000), ("b", 9_100)):
        clock.now_s = now_s
        with pytest.raises(verdict) as raised:
            endpoint.post(replace(TASK, id=task_id))
        verdicts.append(raised.value)

    # The repeated refusals neither extend the backoff nor count as a recovery.
    assert re.findall(r"pausing for (\d+) s", capsys.readouterr().err) == ["1", "2"][:pauses]
    if verdict is Snooze:
        delays_s = [one.delay and one.delay.total_seconds() for one in verdicts]
        assert delays_s == [None, 10, 20, 40, 300, None]


def test_webhook_id_changes_only_with_the_task_or_its_payload(server: Server) -> None:
    for changes in ({}, {"attempts": 2}, {"payload": b"new"}, {"id": "b"}):
        create_endpoint(f"http://{server.address}/ok").post(replace(TASK, **changes))

    first, retried, replaced, other = (headers["webhook-id"] for _, headers in server.requests)
    assert first == retried and len({first, replaced, other}) == 3
    assert [headers["z4-task-id"] for _, headers in server.requests] == ["a", "a", "a", "b"]


def test_status_decides_the_outcome_whatever_the_body_is(server: Server) -> None:
    results = {"gzip": b"thanks" * 100, "bomb": b"", "corrupt": b"", "moved": b"thanks"}
    assert {
        path: create_endpoint(f"http://{server.address}/{path}").post(TASK) for path in results
    } == results


def test_request_timeout_cuts_off_a_slow_body(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client's clock advances by a minute whenever it is read."""
    monkeypatch.setattr(
        "z4sql.cli.tasks.http_client.time", SimpleNamespace(monotonic=count(step=60).__next__)
    )
    assert create_endpoint(f"http://{server.address}/drip", "--request-timeout", "5m").post(TASK) == b""


@pytest.mark.parametrize("path", ["loop", "away"])
def test_endless_and_cross_origin_redirects_fail(server: Server, path: str) -> None:
    with pytest.raises(Retry, match="HTTP 307"):
        create_endpoint(f"http://{server.address}/{path}").post(TASK)


@pytest.mark.parametrize("path", ["busy", "down"])
def test_retry_after_stops_the_requests_of_all_tasks(server: Server, path: str) -> None:
    endpoint = create_endpoint(f"http://{server.address}/{path}")
    with pytest.raises(Snooze):
        endpoint.post(TASK)
    with ThreadPoolExecutor(10) as pool:
        errors = [posted.exception() for posted in [pool.submit(endpoint.post, TASK) for _ in range(10)]]
    assert len(server.requests) == 1
    assert all(isinstance(error, Snooze) and error.delay.total_seconds() > 300 for error in errors)


def test_throttle_ramps_up_from_one_request_after_a_pause() -> None:
    throttle = Throttle(10)
    failed, late = throttle.acquire(0), throttle.acquire(0)
    assert throttle.pause(failed, 0)
    throttle.release(failed)
    throttle.release(late)
    probe = throttle.acquire(HANG_TIMEOUT_S)
    assert throttle.acquire(0.6) is None
    throttle.release(probe)
    first, second = throttle.acquire(HANG_TIMEOUT_S), throttle.acquire(HANG_TIMEOUT_S)
    assert second - first > 0.39 and throttle.acquire(0.5) is None


def test_task_that_was_canceled_before_its_request_is_not_posted(server: Server) -> None:
    """A task can be canceled while it waits for the throttle."""
    endpoint = create_endpoint(f"http://{server.address}/ok")
    with TestCluster(sql=False) as cluster:
        worker = Worker(cluster.address)

        @worker.handler("hooks")
        def post(task: Task) -> None:
            cluster.client.cancel("hooks", task.id)
            current_attempt().wait_canceled()
            worker.stop()
            endpoint.post(task)

        cluster.client.create("hooks")
        worker.run()
    assert server.requests == []
