"""Tests for the TypeScript and shell workers, which poll with unary calls."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import time
from datetime import timedelta
from pathlib import Path

import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.client.typescript_package import install_package
from tests.system.support.releases import LAST, run_source, source_of
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask, TaskFailed
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

ROOT = Path(__file__).resolve().parents[3]


def wait_for_outcome(client: Client, namespace: str, task_id: str) -> str:
    """Wait for a task to finish, and return its result or, if it failed, its state and error."""
    try:
        return client.wait(namespace, task_id, timeout=HANG_TIMEOUT_S).decode()
    except TaskFailed as problem:
        return f"{problem.state}: {problem.last_error}"


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("typescript")
    install_package(directory)
    shutil.copy(Path(__file__).with_name("typescript_worker.mjs"), directory)
    return directory


@pytest.mark.essential
def test_typescript_worker_behaves_like_the_python_worker(cluster: TestCluster, package: Path) -> None:
    client = cluster.client
    client.namespaces.set(
        "typescript",
        max_attempts=2,
        min_backoff=timedelta(milliseconds=10),
        max_backoff=timedelta(milliseconds=10),
    )
    expected = {
        "fine": "ünique 1 4",
        "retry": "ünique 2 5",
        "snooze": "ünique 1 6",
        "dead": "dead: no such address",
        "broken": "dead: TypeError: no route",
        "wrapped": "outer(inner(0 true undefined))",
    }
    ids = {
        name: client.create("typescript", payload=name.encode(), metadata={"name": "ünique"})
        for name in expected
    }
    worker = subprocess.Popen(
        ["node", "typescript_worker.mjs", cluster.address],
        cwd=package,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        assert {name: wait_for_outcome(client, "typescript", ids[name]) for name in expected} == expected
        resumed, huge = (client.create("typescript", payload=name) for name in (b"progress", b"huge"))
        assert wait_for_outcome(client, "typescript", resumed) == r'{"resumedAt":"{\"page\":99}"}'
        assert "65537" in wait_for_outcome(client, "typescript", huge)
        more = client.create_many([NewTask("typescript", payload=b"x")] * 100)
        assert {wait_for_outcome(client, "typescript", str(task_id)) for task_id in more} == {"undefined 1 1"}
        assert "from node" in {event.detail for event in client.get("typescript", str(more[0])).events}
        interrupted = client.create("typescript.long")
        wait_for(lambda: client.get("typescript.long", interrupted).state != "scheduled")
        cluster.restart(crash=True)
        # The handler runs longer than its lease, so the lease must be extended. If the peer restarts too late
        # for the extension, the task is redelivered.
        assert wait_for_outcome(client, "typescript.long", interrupted) == "renewed"
        assert "TypeError: no route\n" in client.get("typescript", ids["broken"]).traceback
        # The handler has one slot, so the second task starts only if the first one is aborted.
        canceled, timed_out = (client.create("typescript.hung") for _ in range(2))
        wait_for(lambda: client.get("typescript.hung", canceled).state == "leased")
        client.cancel("typescript.hung", canceled)
        wait_for(lambda: client.get("typescript.hung", timed_out).state == "leased")
        client.namespaces.set("typescript.hung", max_attempts=1, attempt_timeout=timedelta(milliseconds=100))
        assert wait_for_outcome(client, "typescript.hung", timed_out).startswith(
            "dead: the attempt timed out"
        )
        unfinished = [client.create("typescript", payload=name) for name in (b"stuck", b"returns early")]
        # A leased task's handler may not have started yet, so wait for its output.
        assert worker.stdout is not None
        for _ in unfinished:
            assert "waiting\n" in iter(worker.stdout.readline, "")
        worker.send_signal(signal.SIGTERM)
        # The worker releases the tasks immediately instead of letting their leases expire.
        output, _ = worker.communicate(timeout=HANG_TIMEOUT_S)
        assert output.splitlines()[-1] == "stopped", output
        for task_id in unfinished:
            returned = client.get("typescript", task_id)
            assert returned.attempts == 0 and returned.events[-1].detail.startswith("the worker stopped")
    finally:
        worker.kill()
        worker.communicate()


def test_typescript_worker_runs_tasks_on_the_previous_release(package: Path, tmp_path: Path) -> None:
    with LocalCluster(tmp_path, free_ports(1), sql=False) as previous:
        run_source(previous.peers[0], source_of(LAST, tmp_path))
        previous.form()
        address = previous.peers[0].service_address
        argv = ["node", "typescript_worker.mjs", address]
        worker = subprocess.Popen(argv, cwd=package, stdout=subprocess.PIPE, text=True)
        try:
            with Client(address) as client:
                client.namespaces.set("typescript", max_attempts=1)
                expected = {
                    "fine": "x 1 4",
                    "snooze": "x 1 6",
                    "broken": "dead: TypeError: no route",
                    "progress": "dead: once more",
                }
                for name, outcome in expected.items():
                    task_id = client.create("typescript", payload=name.encode(), metadata={"name": "x"})
                    assert wait_for_outcome(client, "typescript", task_id) == outcome
            worker.send_signal(signal.SIGTERM)
            output, _ = worker.communicate(timeout=HANG_TIMEOUT_S)
            assert "progress_rejected" not in output and output.splitlines()[-1] == "stopped", output
            assert "release_failed" not in output
        finally:
            worker.kill()
            worker.communicate()


def test_idle_typescript_worker_survives_a_crash_of_the_peer(cluster: TestCluster, package: Path) -> None:
    program = """
        import { Worker } from "z4-worker";
        await new Worker(process.argv[1]).handler("idle", () => "handled").run();
    """
    worker = subprocess.Popen(
        ["node", "--input-type=module", "--eval", program, cluster.address], cwd=package
    )
    try:
        # The crash must come after the 10 seconds in which the worker retries its first call.
        time.sleep(12)
        cluster.restart(crash=True)
        assert wait_for_outcome(cluster.client, "idle", cluster.client.create("idle")) == "handled"
    finally:
        worker.kill()
        worker.wait()


def test_typescript_worker_stops_when_its_request_is_rejected(cluster: TestCluster, package: Path) -> None:
    program = f"""
        import {{ Rejected, Worker }} from "z4-worker";
        const worker = new Worker("{cluster.address}", {{ log: () => undefined }});
        const error = await worker.handler("a".repeat(256), () => undefined).run().catch((error) => error);
        console.log(error instanceof Rejected, error.code, error.message);
    """
    run = ["node", "--input-type=module", "--eval", program]
    output = subprocess.run(
        run, cwd=package, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=True
    )
    assert output.stdout.startswith("true invalid_argument namespaces:"), output


def test_shell_worker_settles_tasks_by_exit_code(cluster: TestCluster, tmp_path: Path) -> None:
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("curl and jq are not both installed")
    client = cluster.client
    client.namespaces.set("shell", max_attempts=1)
    program = """read line; case $line in
        bad) exit 1 ;;
        [0-9]*) head -c "$line" /dev/zero; exit ;;
        later) [ -e later ] || { touch later; exit 75; } ;;
    esac; echo "done with $line" """
    lines = ("größer", "bad", "later", "65536", "65537")
    ids = [client.create("shell", payload=f"{line}\n".encode()) for line in lines]
    client.namespaces.set(
        "shell", min_backoff=timedelta(milliseconds=10), max_backoff=timedelta(milliseconds=10)
    )
    environment = os.environ | {"Z4": f"http://{cluster.address}"}
    worker = subprocess.Popen(
        [ROOT / "examples" / "worker.sh", "shell", "sh", "-c", program],
        env=environment,
        cwd=tmp_path,
        start_new_session=True,
    )
    try:
        assert [wait_for_outcome(client, "shell", task_id) for task_id in ids] == [
            "done with größer\n",
            "dead: exit code 1",
            "done with later\n",
            "\0" * 65536,
            "dead: the output exceeds the result limit of 65536 bytes",
        ]
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


async def test_typescript_worker_aborts_a_handler_before_a_rival_receives_its_task(
    cluster: TestCluster, package: Path
) -> None:
    program = """
        import { Worker } from "z4-worker";
        let first;
        // The delay lets timers that are already due run first, in case the process was paused.
        process.stdin.on("data", () => setTimeout(() => console.log(first.aborted), 1));
        await new Worker(process.argv[1], { log: () => undefined }).handler("cut-off", (task, signal) => {
            if (!first) console.log("started");
            first ??= signal;
            return new Promise(() => undefined);
        }, { leaseMs: 4000, concurrency: 1 }).run();
    """
    async with (
        BreakingProxy(cluster.address) as proxy,
        cluster.async_client() as rival,
        asyncio.timeout(HANG_TIMEOUT_S),
    ):
        await rival.create("cut-off")
        argv = ["node", "--input-type=module", "--eval", program, proxy.address]
        worker = await asyncio.create_subprocess_exec(
            *argv, cwd=package, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        try:
            assert worker.stdin is not None and worker.stdout is not None
            assert await worker.stdout.readline() == b"started\n"
            proxy.drops_all = True
            async with rival.consume("cut-off") as deliveries:
                await anext(deliveries)
                worker.stdin.write(b"\n")
            assert await worker.stdout.readline() == b"true\n"
        finally:
            worker.kill()
            await worker.wait()


async def test_typescript_worker_replaces_silently_dropped_connections(
    cluster: TestCluster, package: Path
) -> None:
    program = """
        import { Worker } from "z4-worker";
        await new Worker(process.argv[1], { log: () => undefined }).handler("dropped", () => "ran").run();
    """
    async with BreakingProxy(cluster.address) as proxy, cluster.async_client() as client:
        argv = ["node", "--input-type=module", "--eval", program, proxy.address]
        worker = await asyncio.create_subprocess_exec(*argv, cwd=package)
        try:
            for _ in range(2):
                task_id = await client.create("dropped")
                assert await client.wait("dropped", task_id, timeout=HANG_TIMEOUT_S) == b"ran"
                proxy.forget_connections()
        finally:
            worker.kill()
            await worker.wait()


def test_typescript_worker_rejects_endpoints_of_two_clusters(cluster: TestCluster, package: Path) -> None:
    program = """
        import { Worker } from "z4-worker";
        const worker = new Worker(process.argv.slice(1), { log: () => undefined });
        const error = await worker.handler("mixed", () => undefined).run().catch((error) => error);
        console.log(error.code, error.message);
    """
    with TestCluster(sql=False) as other:
        run = ["node", "--input-type=module", "--eval", program, cluster.address, other.address]
        output = subprocess.run(
            run, cwd=package, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=True
        )
        assert output.stdout.startswith("cluster_mismatch"), output
        assert all(one.client.cluster_info().cluster_id in output.stdout for one in (cluster, other))
