"""Runs the guide to the gRPC API with grpcurl, protoc and the generated stubs."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pymysql
import pytest

from tests.client.breaking_proxy import BreakingProxy
from tests.documents.outputs import match_output
from tests.documents.pages import DOCS, ROOT, Page
from tests.documents.sql_examples import try_execute
from tests.metrics import read_metrics
from tests.waiting import HANG_TIMEOUT_S, until, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client

pytestmark = [pytest.mark.system, pytest.mark.expensive]

GUIDE = Page(DOCS / "how-to/write-tasks-over-grpc.md")
# A block that is added to the guide fails here until a test runs it.
GRPCURL, PROTOC, CONNECTION, CREATE, BATCH, CHANGE, FIND, RETRY_POLICY, AUTHENTICATE = (
    block.code for block in GUIDE.blocks if block.language not in ("json", "text")
)
# Most tests join several blocks into one program, which is then its own module `connection`.
CONNECT = f"""{CONNECTION}
import sys, z4_pb2
sys.modules["connection"] = sys.modules["__main__"]
"""
ADDRESS = "localhost:6355"
PATH = f"{Path(sys.executable).parent}:{ROOT / '.tools'}:{os.environ['PATH']}"
TOKEN = new_token()

FAIL = """
def fail(method, request):
    try:
        write(method, request)
    except grpc.RpcError as error:
        return error.code().name
"""
CHECK_PERMISSIONS = """
assert not write("ChangeTask", move).task.HasField("deliver_at")
batch.tasks.add(namespace="forbidden")
assert fail("CreateTasks", batch) == "PERMISSION_DENIED"
get = z4_pb2.GetTaskRequest(namespace=task.namespace, task_id=task.id)
assert stubs[0].GetTask.future(get).code().name == "PERMISSION_DENIED"
"""
CHECK_RESPONSES = """
def duplicate(**fields):
    return z4_pb2.CreateTaskRequest(
        namespace=task.namespace, unique_key=task.unique_key, deliver_at=tomorrow, payload=b"new", **fields
    )

def read_payload():
    return stubs[0].GetTask(z4_pb2.GetTaskRequest(namespace=task.namespace, task_id=task.id)).payload

existing = z4_pb2.Task(id=task.id, namespace=task.namespace, unique_key=task.unique_key)
assert task.state == "scheduled"
assert not welcome.request_id
welcome.request_id = task.request_id
assert write("CreateTask", welcome).task == existing
assert fail("CreateTask", duplicate(request_id=welcome.request_id)) == "ALREADY_EXISTS"
assert fail("CreateTask", duplicate(on_existing="refuse")) == "ALREADY_EXISTS"
assert write("CreateTask", duplicate()).task == existing
assert read_payload() == welcome.payload
assert write("CreateTask", duplicate(on_existing="replace")).task == existing
assert read_payload() == b"new"

new = {"namespace": task.namespace, "request_id": "own"}
batch = z4_pb2.CreateTasksRequest(tasks=[duplicate(), {"namespace": ""}, new], with_etags=True)
skipped, invalid, created = write("CreateTasks", batch).results
assert (skipped.task_id, skipped.etag, invalid.reason) == (task.id, "", "INVALID_FIELD") and created.etag
assert write("CreateTasks", z4_pb2.CreateTasksRequest(tasks=[new])).results[0].task_id == created.task_id

unknown = z4_pb2.ChangeTaskRequest(namespace=task.namespace, unique_key="unknown", cancel={})
assert fail("ChangeTask", unknown) == "NOT_FOUND"
"""
CHECK_ATTEMPTS = """
z4_pb2_grpc.AdminStub(channel).SetFaults(z4_pb2.SetFaultsRequest(refuse_clients=True))
stub = z4_pb2_grpc.CollectionStub(channel)
batch = z4_pb2.CreateTasksRequest(tasks=[{"namespace": "large"}])
calls = [
    stub.CreateTask.future(z4_pb2.CreateTaskRequest(namespace="large", payload=bytes(900_000))),
    stub.ChangeTask.future(z4_pb2.ChangeTaskRequest(namespace="large", unique_key="key", cancel={})),
    stub.GetTask.future(z4_pb2.GetTaskRequest(namespace="large", task_id="0" * 20)),
    stub.CreateTasksStream(iter([batch])),
]
assert {call.code().name for call in calls} == {"UNAVAILABLE"}
"""
PAUSE = """
print(flush=True)
input()
"""

needs_grpcurl = pytest.mark.skipif(not shutil.which("grpcurl", path=PATH), reason="grpcurl is not installed")


def run(directory: Path, interpreter: str, code: str) -> str:
    """Run `code` with bash or Python, and return its output."""
    done = subprocess.run(
        [interpreter, "-c", code],
        cwd=directory,
        env={"PATH": PATH, "Z4_TOKEN": TOKEN},
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@asynccontextmanager
async def start_paused(directory: Path, before: str, after: str) -> AsyncIterator[asyncio.StreamWriter]:
    """Run the code `before`, and yield the input on which a line starts `after`. Both must succeed."""
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", before + PAUSE + after),
        cwd=directory,
        env={},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert program.stdin and program.stdout
    try:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            assert await program.stdout.readline()
            yield program.stdin
            assert await program.wait() == 0
    finally:
        if program.returncode is None:
            program.kill()
        await program.communicate()


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that contains the generated stubs."""
    directory = tmp_path_factory.mktemp("stubs")
    (directory / "proto").symlink_to(ROOT / "proto")
    run(directory, "bash", PROTOC)
    return directory


@pytest.fixture(scope="module")
def peers(directory: Path) -> Iterator[list[PeerProcess]]:
    """Provide a leader and a follower."""
    with LocalCluster(directory / "plain", free_ports(2)) as cluster:
        cluster.form()
        yield cluster.peers


@pytest.fixture(scope="module")
def secured_peer(directory: Path) -> Iterator[PeerProcess]:
    create_certificates(directory, ["peer1"], ["127.0.0.1"])
    access = directory / "access.toml"
    access.write_text(
        f'peer_token = "{new_token()}"\n[users.mailer]\nroles = ["produce"]\n'
        f'namespaces = ["welcome_emails"]\ntokens = ["{token_hash(TOKEN).hex()}"]\n'
    )
    access.chmod(0o600)
    with LocalCluster(directory / "secured", free_ports(1), sql=False) as cluster:
        (peer,) = cluster.peers
        peer.environment |= {
            "Z4_ACCESS_FILE": str(access),
            "Z4_TLS_CA_FILE": str(directory / "ca.crt"),
            "Z4_TLS_CERT_FILE": str(directory / "peer1.crt"),
            "Z4_TLS_KEY_FILE": str(directory / "peer1.key"),
        }
        peer.start()
        cluster.wait_ready()
        yield peer


@needs_grpcurl
def test_grpcurl_creates_a_task(directory: Path, peers: list[PeerProcess]) -> None:
    output = run(directory, "bash", GRPCURL.replace(ADDRESS, peers[0].service_address))
    assert match_output(GUIDE.find_block('"etag"').code, output) is not None, output


@needs_grpcurl
def test_grpcurl_sends_a_token(directory: Path, secured_peer: PeerProcess) -> None:
    (options,) = (span for span in GUIDE.spans if span.startswith("-cacert"))
    command = GRPCURL.replace(ADDRESS, secured_peer.service_address).replace("-plaintext", options)
    assert json.loads(run(directory, "bash", command))["task"]["state"] == "scheduled"


def test_stubs_write_through_a_follower_when_the_first_address_is_down(
    directory: Path, peers: list[PeerProcess]
) -> None:
    follower, (unused,) = peers[1], free_ports(1)
    addresses = f'127.0.0.1:{unused.service}", "{follower.service_address}'
    (directory / "connection.py").write_text(CONNECTION.replace(ADDRESS, addresses))
    for program in (CREATE, BATCH):
        assert run(directory, "python", program) == GUIDE.find_output(GUIDE.find_block(program))
    *changed, moved_to = run(directory, "python", CHANGE + "print(later)").splitlines(keepends=True)
    assert "".join(changed) == GUIDE.find_output(GUIDE.find_block(CHANGE))

    with (
        pymysql.connect(host="127.0.0.1", port=follower.ports.sql, user="root", database="z4") as connection,
        connection.cursor() as cursor,
    ):
        wait_for(lambda: try_execute(cursor, FIND), "the SQL replica")
        ((key, state, deliver_at),) = cursor.fetchall()
        assert (key, state, f"{deliver_at}+00:00\n") == ("welcome-ada", "scheduled", moved_to)
        cursor.execute("SELECT unique_key, state FROM all_tasks WHERE unique_key > 'welcome-b'")
        assert dict(cursor.fetchall()) == {"welcome-cy": "canceled", "welcome-di": "scheduled"}


def test_retries_and_existing_keys_get_the_documented_responses(
    directory: Path, peers: list[PeerProcess]
) -> None:
    connect = CONNECT.replace(ADDRESS, peers[0].service_address)
    create = CREATE.replace("welcome_emails", "duplicates")
    run(directory, "python", connect + create + FAIL + CHECK_RESPONSES)


async def test_program_replaces_a_silently_dropped_connection(
    directory: Path, peers: list[PeerProcess]
) -> None:
    create = 'write("CreateTask", z4_pb2.CreateTaskRequest(namespace="dropped"))'
    async with (
        BreakingProxy(peers[0].service_address) as proxy,
        start_paused(directory, CONNECT.replace(ADDRESS, proxy.address) + create, create) as resume,
    ):
        proxy.forget_connections()
        resume.write(b"\n")


@pytest.mark.parametrize(("request_id", "expected_count"), [("str(uuid.uuid4())", 1), ('""', 2)])
async def test_retry_policy_duplicates_a_task_only_without_a_request_id(
    directory: Path, peers: list[PeerProcess], request_id: str, expected_count: int
) -> None:
    namespace = f"policy-{expected_count}"
    policy = RETRY_POLICY.replace("str(uuid.uuid4())", request_id).replace("receipts", namespace)
    setup, _, create = policy.rstrip().rpartition("\n")
    connect = f"{CONNECT}{setup}\ngrpc.channel_ready_future(channel).result()"

    with Client(peers[0].service_address, rpc_timeout=HANG_TIMEOUT_S) as client:
        async with (
            BreakingProxy(peers[0].service_address) as proxy,
            start_paused(directory, connect.replace(ADDRESS, proxy.address), create) as resume,
        ):
            # The connection fails after the peer has stored the task.
            proxy.drops_responses = True
            resume.write(b"\n")
            await until(lambda: list(client.list(namespace)), "the task")
            proxy.disconnect_all()
            proxy.drops_responses = False
        assert len(list(client.list(namespace))) == expected_count


def test_retry_policy_retries_every_kind_of_call_on_an_unavailable_peer(directory: Path) -> None:
    with LocalCluster(directory / "unavailable", free_ports(1), sql=False) as cluster:
        (peer,) = cluster.peers
        peer.environment["Z4_FAULT_INJECTION"] = "true"
        cluster.form()
        setup = RETRY_POLICY.partition("request = ")[0].replace(ADDRESS, peer.service_address)
        run(directory, "python", CONNECT + setup + CHECK_ATTEMPTS)

        metrics = read_metrics(peer.ports.metrics)
        attempts = [count for name, count in metrics.items() if 'code="UNAVAILABLE"' in name]
        assert attempts == [5, 5, 5, 5], metrics


def test_stubs_send_a_token(directory: Path, secured_peer: PeerProcess) -> None:
    connect = CONNECT.replace(ADDRESS, secured_peer.service_address)
    run(directory, "python", connect + AUTHENTICATE + CREATE + BATCH + CHANGE + FAIL + CHECK_PERMISSIONS)
