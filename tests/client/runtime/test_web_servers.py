"""Creating tasks works in the common Python web servers, with clients that read the environment."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.waiting import HANG_TIMEOUT_S
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

_GUNICORN = "gunicorn --bind fd://{fd} --timeout 120 --no-control-socket"
_SERVERS = {
    "uwsgi": "uwsgi --http-socket fd://{fd} --master --processes 2 --die-on-term --need-app "
    "--virtualenv {prefix} --module web_app:wsgi",
    "gevent-preload": f"{_GUNICORN} --worker-class gevent --preload web_app:wsgi",
    "gevent": f"{_GUNICORN} --worker-class gevent web_app:wsgi",
    "sync-preload": f"{_GUNICORN} --workers 2 --preload web_app:wsgi",
    "sync": f"{_GUNICORN} --workers 2 web_app:wsgi",
    "uvicorn": "uvicorn --fd {fd} --lifespan off web_app:asgi",
    "uvicorn-workers": "uvicorn --fd {fd} --lifespan off --workers 2 web_app:asgi",
}


def _get(port: int, path: str = "/") -> list[str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=HANG_TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200
        return response.read().decode().split()


@pytest.mark.parametrize("server", _SERVERS)
def test_every_request_creates_its_own_task(cluster: TestCluster, server: str) -> None:
    namespace = uuid.uuid4().hex
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as threads:
        port = listener.getsockname()[1]
        program, *arguments = _SERVERS[server].format(fd=listener.fileno(), prefix=sys.prefix).split()
        process = subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=Path(__file__).parent,
            env={**os.environ, "Z4_ENDPOINT": cluster.address, "NAMESPACE": namespace},
            pass_fds=[listener.fileno()],
        )
        listener.close()
        try:
            ids = [task_id for body in threads.map(_get, [port] * 40) for task_id in body]
            if server.startswith("gevent"):
                waiting = threads.submit(_get, port, "/wait")
                next(change for change in cluster.client.keys.watch(namespace) if change.kind == "set")
                ids += _get(port, "/resume") + waiting.result()
        finally:
            process.terminate()
            process.wait()
    stored = {task.id for task in cluster.client.list(namespace)}
    assert len(set(ids)) == len(ids) >= 40
    # Each import of the application created one more task.
    assert stored > set(ids)
    assert len(stored) <= len(ids) + 2
