"""Runs the integration suites of Celery and kombu with z4 as the broker. This is ``make test-celery``.

The suites come from their source distributions, and run in a separate environment under ``.celery/``.
Celery's tasks record what they did in Redis, so ``redis-server`` is needed. Arguments after the suite's name
replace the list of test files. docs/reference/celery.md explains the expected failures.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path

from tests.ports import connect_when_listening
from z4sql.testing import TestCluster
from z4sql.testing.ports import free_ports

ROOT = Path(__file__).resolve().parents[3]
DIRECTORY = ROOT / ".celery"
PYTHON = DIRECTORY / "venv/bin/python"
VERSION = "5.7.0"
REQUIREMENTS = [
    f"celery[auth,django,pydantic,redis]=={VERSION}",
    f"kombu=={VERSION}",
    *(
        "grpcio",
        "protobuf",
        "pytest",
        "pytest-order",
        "pytest-rerunfailures",
        "pytest-subtests",
        "pytest-timeout",
    ),
]
CELERY_MODULES = ("canvas", "group_chains", "inspect", "security", "tasks", "worker")
"""The modules that use the broker. The others test result backends, or start a broker of another kind."""
TEST_FILES = {
    "celery": [f"t/integration/test_{name}.py" for name in CELERY_MODULES],
    "kombu": ["t/integration/test_z4.py"],
}

KOMBU_TESTS = """
import os, kombu, pytest
from . import common

@pytest.fixture
def connection(request):
    return kombu.Connection(f"{os.environ['TEST_BROKER']}/{os.urandom(4).hex()}")

@pytest.fixture
def invalid_connection():
    return kombu.Connection("z4://127.0.0.1:1", connect_timeout=0.2)

NAMES = "BasicFunctionality BaseExchangeTypes BaseTimeToLive BasePriority BaseMessage BaseEventLoop"
for name in NAMES.split():
    globals()[f"test_{name}"] = type(f"test_{name}", (getattr(common, name),), {})
"""


def download() -> None:
    """Create the environment and unpack both source distributions, unless that has been done.

    Also install the current code of the client, whose entry point registers the URL scheme.
    """
    kombu_tests = DIRECTORY / f"kombu-{VERSION}" / TEST_FILES["kombu"][0]
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    if not kombu_tests.exists():
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", DIRECTORY / "venv"], check=True)
        subprocess.run([*pip, "--python", PYTHON, "install", "--no-compile", *REQUIREMENTS], check=True)
        for name in TEST_FILES:
            options = ["--no-deps", "--no-binary", name, "--dest", DIRECTORY]
            subprocess.run([*pip, "download", *options, f"{name}=={VERSION}"], check=True)
            subprocess.run(["tar", "-xzf", f"{name}-{VERSION}.tar.gz"], cwd=DIRECTORY, check=True)
    kombu_tests.write_text(KOMBU_TESTS)
    client = ["--no-deps", "--force-reinstall", ROOT / "clients/python"]
    subprocess.run([*pip, "--python", PYTHON, "install", *client], check=True)


def run_suite(name: str, arguments: list[str], *, has_z4_results: bool) -> int:
    """Run one suite against a new peer, and return pytest's exit status."""
    (redis_port,) = free_ports(1)
    redis_command = ["redis-server", "--bind", "127.0.0.1", "--port", str(redis_port), "--save", ""]
    with TestCluster() as cluster, subprocess.Popen(redis_command, stdout=subprocess.DEVNULL) as redis:
        try:
            connect_when_listening(redis_port).close()
            url = f"z4://{cluster.address}"
            environment = os.environ | {
                "PATH": f"{PYTHON.parent}:{os.environ['PATH']}",
                "REDIS_HOST": "127.0.0.1",
                "REDIS_PORT": str(redis_port),
                "TEST_BACKEND": url if has_z4_results else f"redis://127.0.0.1:{redis_port}",
                "TEST_BROKER": url,
            }
            command = [PYTHON, "-m", "pytest", "-p", "celery.contrib.pytest", "-p", "z4sql.contrib.celery"]
            command += ["-v", "-ra", "--timeout", "300"]
            command += arguments or TEST_FILES[name]
            return subprocess.run(command, cwd=DIRECTORY / f"{name}-{VERSION}", env=environment).returncode
        finally:
            redis.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--z4-results", action="store_true", help="store results in z4 (default: in Redis)")
    parser.add_argument("suite", nargs="?", choices=TEST_FILES, help="suite to run (default: both)")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="arguments for pytest")
    options = parser.parse_args()
    download()
    names = [options.suite] if options.suite else TEST_FILES
    sys.exit(max([run_suite(name, options.arguments, has_z4_results=options.z4_results) for name in names]))


if __name__ == "__main__":
    main()
