"""The checkout, the client and the workers depend on nothing that Windows lacks."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from z4sql.testing import TestCluster

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
CHECKS = Path(__file__).with_name("client_checks.py")

WITHOUT_POSIX = """
import asyncio, concurrent.futures.thread, os, random, signal, socket, sys

for module, names in {
    os: "fork register_at_fork killpg setsid getuid",
    signal: "SIGALRM SIGCHLD SIGHUP SIGIO SIGUSR1 pthread_kill pthread_sigmask setitimer",
    socket: "recv_fds send_fds",
}.items():
    for name in names.split():
        delattr(module, name)
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "uvloop"]))


def add_signal_handler(loop, *arguments):
    signal.set_wakeup_fd(loop._csock.fileno())  # The default loop of Windows always does this.
    raise NotImplementedError


asyncio.SelectorEventLoop.add_signal_handler = add_signal_handler
"""


def run_checks(cluster: TestCluster, python: str, *arguments: str, **variables: str) -> None:
    environment = os.environ | {"Z4_ENDPOINT": cluster.address} | variables
    # Wine needs pipes for all three streams.
    done = subprocess.run([python, CHECKS, *arguments], env=environment, input=b"", capture_output=True)
    print((done.stdout + done.stderr).decode(errors="replace"))
    assert done.returncode == 0


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_windows_and_macos_can_check_out_every_file() -> None:
    listing = subprocess.run(["git", "ls-files", "--stage", "-z"], cwd=ROOT, capture_output=True, text=True)
    if listing.returncode:
        pytest.skip("not a Git checkout")
    entries = [entry.split("\t") for entry in listing.stdout.split("\0")[:-1]]
    assert not [path for stage, path in entries if stage.startswith("120000")], "symbolic links"
    paths = {path for _, path in entries}
    assert len(set(map(str.lower, paths))) == len(paths)
    reserved = r'[<>:"|?*\\]|[. ](/|$)|(^|/)(con|prn|aux|nul|com\d|lpt\d)([./]|$)'
    assert not [path for path in paths if re.search(reserved, path, re.IGNORECASE)]


def test_client_and_workers_run_without_posix_only_calls(cluster: TestCluster, tmp_path: Path) -> None:
    """Celery and Django are left out, because they choose their calls by the name of the platform."""
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_POSIX)
    names = re.findall(r"def (test_(?!celery|django)\w+)", CHECKS.read_text())
    run_checks(cluster, sys.executable, *(f"Checks.{name}" for name in names), PYTHONPATH=str(tmp_path))


@pytest.mark.client
@pytest.mark.skipif("WINE_PYTHON" not in os.environ, reason="run it with `make test-wine`")
def test_client_and_workers_run_under_wine(cluster: TestCluster) -> None:
    run_checks(cluster, os.environ["WINE_PYTHON"], PYTHONPATH="")
