"""Tests for the requests that ``z4 push`` sends, and for how each HTTP response settles a task."""

import json
import re
import signal
import subprocess
import sys
import threading
from base64 import b64encode
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from standardwebhooks import Webhook

from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.tasks.push import retry_after_s
from z4sql.client import Client, TaskFailed
from z4sql.testing import TestCluster
from z4sql.testing.ports import free_ports

pytestmark = pytest.mark.system

RESPONSES = {
    "ok": (200, {}, b"thanks"),
    "later": (503, {"retry-after": "0"}, b"deploying"),
    "gone": (410, {}, b"no such customer"),
    "moved": (301, {"location": "http://elsewhere.example/"}, b""),
    "broken": (500, {}, b"no disk\n"),
    "much": (200, {}, b"x" * 70_000),
}


class Hooks(ThreadingHTTPServer):
    """A test webhook server that returns the response that each request asks for.

    It returns the response ``later``, which postpones the task, at most three times.
    """

    def __init__(self, port: int, *secrets: str) -> None:
        self.secrets = secrets
        """The signing secrets. A request must verify with each of them separately."""
        self.ids: list[str] = []
        self.delayed = 0
        super().__init__(("127.0.0.1", port), Hook)


class Hook(BaseHTTPRequestHandler):
    server: Hooks
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        # `verify` raises if no signature matches the secret.
        (message,) = {
            Webhook(each).verify(body, dict(self.headers))["answer"] for each in self.server.secrets
        }
        metadata = json.loads(self.headers.get("z4-metadata", "{}"))
        assert metadata == ({} if message == "much" else {"ort": "Köln", "content-type": "Köln"})
        self.server.ids.append(self.headers["z4-task-id"])
        if message == "later" and self.server.delayed >= 3:
            message = "ok"
        self.server.delayed += message == "later"
        status, headers, content = RESPONSES[message]
        self.send_response(status)
        for name, value in {**headers, "content-length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


def ended(client: Client, task_id: str) -> str:
    try:
        return client.wait("hooks", task_id, timeout=HANG_TIMEOUT_S).decode()
    except TaskFailed as problem:
        return f"{problem.state}: {problem.last_error}"


def test_push_signs_each_task_and_settles_it_by_the_http_response(
    cluster: TestCluster, tmp_path: Path
) -> None:
    client, file, (port,) = cluster.client, tmp_path / "secret", free_ports(1)
    client.namespaces.set(
        "hooks",
        max_attempts=1,
        min_backoff=timedelta(milliseconds=10),
        max_backoff=timedelta(milliseconds=10),
    )
    arguments = ["hooks", "--to", f"http://127.0.0.1:{port}/", "--secret-file", str(file)]
    pushing = subprocess.Popen(
        [sys.executable, "-m", "z4sql.cli.z4", "push", *arguments, "-t", cluster.address],
        stderr=subprocess.PIPE,
        text=True,
    )
    assert pushing.stderr is not None
    try:
        assert "wrote a new secret" in pushing.stderr.readline()
        assert file.stat().st_mode & 0o777 == 0o600
        assert re.search(r"tasks of 'hooks' to http://[^/]+$", pushing.stderr.readline())

        def create(response: str) -> str:
            payload = json.dumps({"answer": response}).encode()
            metadata = (
                {"long": "x" * 16_000} if response == "much" else {"ort": "Köln", "content-type": "Köln"}
            )
            return client.create("hooks", payload=payload, metadata=metadata)

        # The endpoint is not listening yet, which must not use up an attempt.
        first = create("ok")
        assert "cannot reach" in pushing.stderr.readline()
        former, new = file.read_text().strip(), f"whsec_{b64encode(b'new' * 8).decode()}"
        file.write_text(f"{former}\n{new}\n")
        with Hooks(port, former, new) as hooks:
            threading.Thread(target=hooks.serve_forever).start()
            try:
                ids = {response: create(response) for response in RESPONSES}
                assert {response: ended(client, task_id) for response, task_id in ids.items()} == {
                    "ok": "thanks",
                    "later": "thanks",
                    "gone": "dead: HTTP 410: no such customer",
                    "moved": "dead: HTTP 301: redirect to http://elsewhere.example/ not followed",
                    "broken": "dead: HTTP 500: no disk",
                    "much": "",
                }
                assert not any(client.get("hooks", task_id).traceback for task_id in ids.values())
                assert ended(client, first) == "thanks"
                assert hooks.ids.count(ids["later"]) == 4 and client.get("hooks", ids["later"]).attempts == 1
                file.write_text("")
                assert ended(client, create("ok")) == "thanks"
                file.write_text(new)
                hooks.secrets = (new,)
                assert ended(client, create("ok")) == "thanks"
            finally:
                hooks.shutdown()
        pushing.send_signal(signal.SIGTERM)
        assert pushing.wait(HANG_TIMEOUT_S) == 0

        logged = pushing.stderr.read()
        assert "HTTP 410: no such customer" in logged and "Traceback" not in logged
    finally:
        pushing.kill()
        pushing.communicate()


@pytest.mark.parametrize(
    ("header", "after_s"),
    [
        (None, None),
        ("120", 120.0),
        ("Wed, 23 Dec 2026 12:00:30 GMT", 30.0),
        ("Wed, 23 Dec 2026 11:00:00 GMT", 0.0),
        ("9" * 20, 366 * 86_400),
        ("soon", None),
    ],
)
def test_retry_after_header_is_parsed_as_seconds_or_a_date(header: str | None, after_s: float | None) -> None:
    assert retry_after_s(header, datetime(2026, 12, 23, 12, tzinfo=UTC)) == after_s
