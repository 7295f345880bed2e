"""Starts the S3-compatible server and Trino, which `make test-engines` installs into ``.engines``."""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyarrow.fs

from z4sql.testing.ports import free_ports

PREFIX = Path(__file__).parents[2] / ".engines"
TRINO = PREFIX / "opt/trino-server"
JAVA_HOME = PREFIX / "lib/jvm"
FAST_START = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
"""Java options that save CPU time in a short run."""
ACCESS_KEY, SECRET_KEY = "test-key", "test-secret"
_START_TIMEOUT_S = 300


def build_environment() -> dict[str, str]:
    """Return the environment variables for the process of a query engine or server.

    The time zone is deliberately not UTC, so that tests detect incorrect time zone conversions.
    """
    return {**os.environ, "TZ": "America/New_York", "LC_ALL": "C.UTF-8", "JAVA_HOME": str(JAVA_HOME)}


@contextmanager
def run_s3(directory: Path) -> Iterator[str]:
    """Run SeaweedFS with an empty bucket named ``company``, and yield its S3 address as ``HOST:PORT``."""
    listeners = [
        f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")
    ]
    ports = dict(zip(listeners, free_ports(len(listeners)), strict=True))
    address = f"127.0.0.1:{ports['s3.port']}"
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    user = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "List", "Write"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [user]}))
    command = [PREFIX / "bin/weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"]
    command += ["-master.volumeSizeLimitMB=64", "-volume.max=100"]
    command += [f"-{listener}={port}" for listener, port in ports.items()]
    files = pyarrow.fs.S3FileSystem(
        access_key=ACCESS_KEY,
        secret_key=SECRET_KEY,
        endpoint_override=f"http://{address}",
        region="us-east-1",
        allow_bucket_creation=True,
    )

    def is_writable() -> bool:
        files.create_dir("company")
        with files.open_output_stream("company/probe") as probe:
            probe.write(b"probe")
        return True

    with _run_server(command, directory, is_writable):
        yield address


class Trino:
    """A client for Trino's HTTP API.

    It sets the session time zone to Asia/Tokyo, so that tests detect incorrect time zone conversions.
    """

    def __init__(self, port: int, log: Path) -> None:
        self.log = log
        self._url = f"http://127.0.0.1:{port}"

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Run `statement` and return its rows. Fail the test if Trino reports an error."""
        page = self._fetch(f"{self._url}/v1/statement", statement.encode())
        rows = []
        while True:
            assert "error" not in page, f"{page['error']['message']}\n{statement}"
            rows += map(tuple, page.get("data", []))
            if "nextUri" not in page:
                return rows
            page = self._fetch(page["nextUri"])

    def is_ready(self) -> bool:
        """Return True if the server has finished starting."""
        return not self._fetch(f"{self._url}/v1/info")["starting"]

    def _fetch(self, url: str, body: bytes | None = None) -> Any:
        request = urllib.request.Request(
            url, body, {"X-Trino-User": "test", "X-Trino-Time-Zone": "Asia/Tokyo"}
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return json.load(response)


@contextmanager
def run_trino(directory: Path, java_options: list[str], catalogs: dict[str, str]) -> Iterator[Trino]:
    """Run a Trino server in `directory`. `catalogs` maps each catalog's name to its properties."""
    (port,) = free_ports(1)
    (directory / "etc/catalog").mkdir(parents=True)
    for name, properties in catalogs.items():
        (directory / f"etc/catalog/{name}.properties").write_text(properties)
    # Loading all of Trino's plugins would take most of the test's time.
    (directory / "plugin").mkdir()
    for plugin in ("mysql", "hive", "delta-lake"):
        (directory / "plugin" / plugin).symlink_to(TRINO / "plugin" / plugin)
    (directory / "etc/config.properties").write_text(
        "node.environment=test\nnode.internal-address=127.0.0.1\nnode.bind-ip=127.0.0.1\n"
        f"http-server.http.port={port}\ndiscovery.uri=http://127.0.0.1:{port}\n"
    )
    command = [JAVA_HOME / "bin/java", *FAST_START, "-Xmx2G", *java_options]
    command += ["-Dconfig=etc/config.properties", "-cp", TRINO / "lib/*", "io.trino.server.TrinoServer"]
    trino = Trino(port, directory / "log")
    with _run_server(command, directory, trino.is_ready):
        yield trino


@contextmanager
def _run_server(command: list[str | Path], directory: Path, is_ready: Callable[[], bool]) -> Iterator[None]:
    """Start the server `command` in `directory`, wait until it is ready, and kill it when the block exits.

    The server is ready when `is_ready` returns True. If `is_ready` raises `OSError`, the wait continues.
    """
    log = directory / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=directory, env=build_environment(), stdout=output, stderr=output
        )
    try:
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while True:
            with suppress(OSError):
                if is_ready():
                    break
            assert process.poll() is None and time.monotonic() < deadline_s, log.read_text()[-4000:]
            time.sleep(0.5)
        yield
    finally:
        process.kill()
        process.wait()
