"""Follows the upgrade guide on one peer of three, with real installations and a stand-in for systemd."""

import os
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.documents.pages import DOCS, ROOT, Page
from tests.git_history import COMMITS, run_git
from tests.system.support.releases import LAST, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client
from z4sql.versions import RELEASE

pytestmark = [pytest.mark.system, pytest.mark.scenario, pytest.mark.failover, pytest.mark.linux]

GUIDE = Page(DOCS / "how-to/upgrade-a-cluster.md")
INSTALL = GUIDE.find_block("pip install").code
SWITCH = GUIDE.find_block("systemctl stop").code
CHECK = GUIDE.find_block("member list").code
INSTALL_AS_DIRECTORY = """
git checkout COMMIT && sudo python3.14 -m venv /opt/z4 && sudo /opt/z4/bin/pip install -c constraints.txt .
"""
"""The commands of the guide of 0.11.0, which installs into a directory instead of behind a link."""

STAND_INS = {
    "sudo": 'exec "$@"',
    # The new environment finds the dependencies in that of the tests, so pip installs only z4.
    "python3.14": f"""
        {shlex.quote(sys.executable)} "$@"
        for site in "$3"/lib/python*/site-packages; do
            echo {shlex.quote(sysconfig.get_path("purelib"))} > "$site/dependencies.pth"
        done""",
    "systemctl": """
        cd "$MACHINE"
        case $1 in
        is-active) test -e pid ;;
        start) (set -a && . ./z4.env && exec flock running opt/z4/bin/z4 server) >> log 2>&1 < /dev/null &
            echo $! > pid ;;
        stop) if [ -e pid ]; then kill $(cat /proc/$(cat pid)/task/*/children) && flock running rm pid; fi ;;
        *) exit 1 ;;
        esac""",
}


def test_peer_is_upgraded_and_rolled_back_and_stops_only_in_a_healthy_cluster(tmp_path):
    previous_source = source_of(LAST, tmp_path)
    clone = tmp_path / "clone"
    run_git("clone", "--shared", str(ROOT), str(clone))
    head = run_git("rev-parse", "--short", "HEAD").decode().strip()

    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "z4t").symlink_to(Path(sys.executable).with_name("z4t"))
    for name, script in STAND_INS.items():
        (programs / name).write_text(f"#!/bin/bash -e\n{script}\n")
        (programs / name).chmod(0o755)

    cluster = LocalCluster(tmp_path, free_ports(3), sql=False)
    managed, *others = cluster.peers
    endpoints = [peer.service_address for peer in cluster.peers]
    settings = {
        "PEER_ID": managed.name,
        "JOIN": ",".join(peer.peer_address for peer in cluster.peers),
        "PEER_ADVERTISE_ADDR": managed.peer_address,
        "PEER_PORT": managed.ports.peer,
        "SERVICE_PORT": managed.ports.service,
        "METRICS_PORT": managed.ports.metrics,
        "SQL_ENABLED": "false",
        "DISK_RESERVE": "32MB",
    }
    (tmp_path / "z4.env").write_text("".join(f"Z4_{name}={value}\n" for name, value in settings.items()))

    def succeeds(block, commit=head):
        script = f"release=/opt/z4-COMMIT\n{block}".replace("COMMIT", commit)
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "MACHINE": str(tmp_path),
            "Z4_ENDPOINT": ",".join(endpoints),
        }
        command = ["bash", "-c", script.replace("/opt/", f"{tmp_path}/opt/")]
        return subprocess.call(command, cwd=clone, env=environment, timeout=5 * HANG_TIMEOUT_S) == 0

    def read_version():
        return next(member.version for member in client.cluster_info().members if member.id == managed.name)

    assert succeeds(INSTALL_AS_DIRECTORY, COMMITS[LAST])
    with cluster, Client(endpoints, rpc_timeout=HANG_TIMEOUT_S) as client:
        for peer in others:
            run_source(peer, previous_source)
        cluster.start_joining(*others)
        assert succeeds("systemctl start z4")
        try:
            wait_for(lambda: not any(peer.check_ready() for peer in cluster.peers), "the cluster")
            wait_for(lambda: succeeds("z4t status"), "a healthy cluster")
            task_id = client.create("mail")
            pid = (tmp_path / "pid").read_text()

            assert not succeeds(SWITCH), "the release is not installed"
            assert succeeds(INSTALL)
            others[0].kill()
            wait_for(lambda: not succeeds("z4t status"), "an unhealthy cluster")
            assert not succeeds(SWITCH)
            others[0].start()
            wait_for(lambda: succeeds("z4t status"), "a healthy cluster")
            assert not succeeds(CHECK) and (tmp_path / "pid").read_text() == pid

            for directory, version in ((head, RELEASE), ("original", LAST)):
                assert succeeds(SWITCH, directory)
                wait_for(lambda directory=directory: succeeds(CHECK, directory), f"{version} to be ready")
                assert read_version() == version
                assert client.get("mail", task_id, linearizable=True).id == task_id
        finally:
            assert succeeds("systemctl stop z4")
