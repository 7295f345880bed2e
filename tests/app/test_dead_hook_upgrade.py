"""The documented order of an upgrade from 0.6.0 skips no ``on_dead`` hook."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.contrib.test_failures import run_worker
from tests.system.releases import ROOT, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, PreconditionFailed

pytestmark = pytest.mark.system

HOSTED = Path(__file__).with_name("hosted")
NAMESPACE = "hooked.charge"
PHASES = ("old peer", "new peer", "both workers", "hook of an old worker", "new worker")


def test_every_dead_task_reaches_its_hook_during_an_upgrade(tmp_path: Path) -> None:
    old, hook_file = source_of("0.6.0", tmp_path), tmp_path / "hooks"
    hook_file.touch()
    expected: set[str] = set()

    def build_variables(source: Path) -> dict[str, str]:
        return {"PYTHONPATH": f"{source}{os.pathsep}{HOSTED}", "HOOK_FILE": str(hook_file)}

    def enqueue(source: Path, *cards: str) -> dict[str, str]:
        variables = os.environ | build_variables(source) | {"Z4_ENDPOINT": peer.service_address}
        output = subprocess.check_output([sys.executable, "-P", "-m", "hooked", *cards], env=variables)
        return dict(zip(cards, output.decode().split(), strict=True))

    def start_worker(source: Path) -> subprocess.Popen[bytes]:
        variables = build_variables(source)
        return stack.enter_context(run_worker(peer.service_address, "z4sql.app", "hooked", **variables))

    def kill(card: str) -> None:
        expected.add(f"{ids[card]} {card}")
        client.run_now(NAMESPACE, ids[card])

    def wait_for_hooks() -> None:
        wait_for(lambda: set(hook_file.read_text().splitlines()) == expected, str(expected))

    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster, ExitStack() as stack:
        (peer,) = cluster.peers
        run_source(peer, old)
        peer.start()
        client = stack.enter_context(Client(peer.service_address, rpc_timeout=HANG_TIMEOUT_S))
        assert client.cluster_info().cluster_version in (0, 7)
        client.namespaces.set(NAMESPACE)
        ids, old_worker = enqueue(old, *PHASES), start_worker(old)
        kill("old peer")
        wait_for_hooks()

        with_hook, without_hook = App("early", peer.service_address), App("early", peer.service_address)
        with_hook.task(name="act", on_dead=print)(lambda: None)
        without_hook.task(name="act")(lambda: None)
        with with_hook.client, without_hook.client:
            with pytest.raises(PreconditionFailed) as refused:
                with_hook.run_worker(burst=True)
            assert (refused.value.reason, refused.value.field) == ("UPGRADE_INCOMPLETE", "on_dead")
            for key in client.keys.list("early.declarations/workers/"):
                client.keys.delete(key.key)  # It expires after a minute.
            without_hook._apply_policies()

        peer.stop()
        run_source(peer, ROOT)
        peer.start()
        wait_for(lambda: client.cluster_info().cluster_version == 8, "the upgrade")
        kill("new peer")
        wait_for_hooks()

        client.namespaces.set(f"{NAMESPACE}.on_dead", max_concurrency=0)
        kill("hook of an old worker")
        wait_for(lambda: list(client.list(f"{NAMESPACE}.on_dead", states=["scheduled"])), "the hook's task")
        start_worker(ROOT)
        wait_for(lambda: client.namespaces.get(NAMESPACE).on_dead, "the setting")
        kill("both workers")
        wait_for(lambda: client.get(NAMESPACE, ids["both workers"]).state == "dead")
        old_worker.terminate()
        assert old_worker.wait(HANG_TIMEOUT_S) == 0
        client.namespaces.set(f"{NAMESPACE}.on_dead", max_concurrency=None)

        ids |= enqueue(ROOT, "new producer")
        kill("new worker")
        kill("new producer")
        wait_for_hooks()
        client.delete(NAMESPACE, ids["new worker"])  # The old producer's marker no longer holds it.
