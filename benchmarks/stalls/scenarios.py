"""The expensive calls. Each scenario also creates the tasks that it needs, which is measured too."""

import asyncio
import json
import urllib.request
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import product, starmap
from typing import Any, Final
from urllib.error import HTTPError

import grpc
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import BytesValue

from tests.tasks.hostile_payloads import build_hostile_payloads
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import StepSuffix
from z4sql.server.rpc.limits import MAX_BATCH_TASKS, MAX_SETTLEMENTS
from z4sql.tasks.formats.keys import SEQUENCE_BITS

_METADATA: Final = {f"key{number}": "v" * 20 for number in range(64)}
_HOUR_MS: Final = 3_600_000


class Caller:
    """A client that sends gRPC and HTTP requests to one peer."""

    def __init__(self, address: str) -> None:
        options = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.aio.insecure_channel(address, options)
        self.leader_moves = 0
        self.address = address

    async def call(self, method: str, request: Message | bytes) -> bytes:
        data = request if isinstance(request, bytes) else request.SerializeToString()
        response: bytes = await self.channel.unary_unary(f"/z4.{method}")(data, timeout=120)
        return response

    async def call_all(self, method: str, requests: Iterable[Message]) -> None:
        await asyncio.gather(*(self.call(method, request) for request in requests))

    async def create(self, tasks: list[pb.CreateTaskRequest], concurrency: int = 5) -> None:
        batches = [
            pb.CreateTasksRequest(tasks=tasks[at : at + MAX_BATCH_TASKS])
            for at in range(0, len(tasks), MAX_BATCH_TASKS)
        ]
        for at in range(0, len(batches), concurrency):
            await self.call_all("Collection/CreateTasks", batches[at : at + concurrency])

    async def open(self, method: str, request: Message) -> Any:
        """Open a stream and wait for its first response."""
        stream = self.channel.stream_stream(f"/z4.{method}")()
        await stream.write(request.SerializeToString())
        await stream.read()
        return stream

    async def wait_until_none(self, state: str, *namespaces: str) -> None:
        """Wait until the namespaces have no task in `state`, which shows that bulk work has finished."""
        async with asyncio.timeout(120):
            for name in namespaces:
                request = pb.GetNamespaceRequest(namespace=name, linearizable=True)
                while pb.Namespace.FromString(await self.call("Admin/GetNamespace", request)).tasks[state]:
                    await asyncio.sleep(0.2)

    async def fetch(self, path: str, body: object = None) -> None:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            f"http://{self.address}{path}", data, {"content-type": "application/json"}
        )
        with suppress(HTTPError):
            await asyncio.to_thread(lambda: urllib.request.urlopen(request).read())


async def keyed_tasks(caller: Caller) -> None:
    await caller.create(
        [
            pb.CreateTaskRequest(namespace="keyed", limit_key=key, unique_key=key, request_id=key)
            for key in map(str, range(10_000))
        ]
    )


async def large_metadata(caller: Caller) -> None:
    await caller.create([pb.CreateTaskRequest(namespace="metadata", metadata=_METADATA)] * 2_000)
    await caller.call("Collection/ListTasks", pb.ListTasksRequest(namespace="metadata", page_size=1_000))
    await caller.fetch("/z4.Collection/ListTasks", {"namespace": "metadata", "page_size": 1_000})
    await caller.call("Queue/Lease", pb.LeaseRequest(namespaces=["metadata"], max_tasks=1_000, wait_ms=5_000))
    await caller.call("Admin/GetRows", pb.GetRowsRequest(table="leases"))


async def hostile_payloads(caller: Caller) -> None:
    """Create tasks whose terms are expensive, both for the create command and for the background job."""
    for size_bytes, count in ((150, 1_000), (2_000, 100), (100_000, 2), (1_000_000, 1)):
        for payload in build_hostile_payloads(size_bytes).values():
            await caller.create([pb.CreateTaskRequest(namespace="hostile", payload=payload)] * count)
    await asyncio.sleep(5)
    purge = pb.ChangeTasksRequest(namespace="hostile", change="purge", all_tasks=True)
    await caller.call("Collection/ChangeTasks", purge)


async def index_packing(caller: Caller) -> None:
    """Fill runs of the search index with the most terms, and delete half of each so that it is repacked."""
    payloads = [json.dumps([*range(31 * n, 31 * n + 31)]).encode() for n in range(10_000)]
    await caller.create(
        [pb.CreateTaskRequest(namespace=f"packed{n % 2}", payload=each) for n, each in enumerate(payloads)]
    )
    purge = pb.ChangeTasksRequest(namespace="packed0", change="purge", all_tasks=True)
    await caller.call("Collection/ChangeTasks", purge)


async def rejected_input(caller: Caller) -> None:
    escaped = dict.fromkeys(_METADATA, "\x01" * 240)
    many = pb.CreateTaskRequest(namespace="rejected", metadata=escaped)
    large = [
        pb.CreateTaskRequest(namespace="rejected", metadata={"a": "\x01" * size})
        for size in (4_000_000, 16_000_000)
    ]
    pairs = b"\x1a\x00" * 8_000_000
    batches = [
        pb.CreateTasksRequest(tasks=tasks) for tasks in ([many] * 250, [many] * 1_000, large[:1], large[1:])
    ]
    for batch in (*batches, b"\x12" + BytesValue(value=pairs).SerializeToString()[1:]):
        with suppress(grpc.aio.AioRpcError):
            await caller.call("Collection/CreateTasks", batch)
    stream = caller.channel.stream_stream("/z4.Collection/CreateTaskStream")
    messages = [pb.CreateTaskRequest(payload=bytes(250_000)).SerializeToString()] * 1_000
    async for _ in stream(iter(messages), compression=grpc.Compression.Gzip):
        pass


async def tiny_tasks(caller: Caller) -> None:
    """Send many batches that are small in bytes but have hundreds of tasks, most of which are invalid."""
    batch = pb.CreateTasksRequest(
        tasks=[pb.CreateTaskRequest(namespace="tiny")] + [pb.CreateTaskRequest()] * 900
    )
    stream = caller.channel.stream_stream("/z4.Collection/CreateTasksStream")

    async def send() -> None:
        async for _ in stream(iter([batch.SerializeToString()] * 8)):
            pass

    await asyncio.gather(*(send() for _ in range(30)))


async def json_bodies(caller: Caller) -> None:
    for tasks in ([{"namespace": "json", "metadata": _METADATA}] * 1_000, [[[]] * 1_000] * 990):
        await caller.fetch("/z4.Collection/CreateTasks", {"tasks": tasks})
    await caller.fetch("/z4.Collection/CreateTask", {"payload": "A" * 16_000_000})


async def bulk_changes(caller: Caller) -> None:
    names = [f"bulk{number}" for number in range(10)]
    await caller.create(
        [
            pb.CreateTaskRequest(namespace=name, group=str(n), unique_key=str(n))
            for name in names
            for n in range(1_000)
        ]
    )
    for change in ("cancel", "redrive", "purge"):
        requests = [
            pb.ChangeTasksRequest(
                namespace=name, change=change, all_tasks=True, states=["scheduled", "canceled"]
            )
            for name in names
        ]
        await caller.call_all("Collection/ChangeTasks", requests)


async def delete_namespace(caller: Caller) -> None:
    for start in range(0, 10_000, 500):
        keys = map(str, range(start, start + 500))
        limits = [pb.SetLimitRequest(namespace="deleted", limit_key=key, max_concurrency=1) for key in keys]
        await caller.call_all("Admin/SetLimit", limits)
    await caller.call("Admin/DeleteNamespace", pb.DeleteNamespaceRequest(namespace="deleted"))


async def _lease_all(caller: Caller, namespace: str, count: int, **options: Any) -> tuple[Any, list[int]]:
    await caller.create([pb.CreateTaskRequest(namespace=namespace)] * count)
    start = pb.ConsumeStart(namespaces=[namespace], **options)
    stream = await caller.open("Queue/Consume", pb.ConsumeRequest(start=start, credit=count))
    return stream, await _receive(stream, count)


async def settlements(caller: Caller) -> None:
    stream, tokens = await _lease_all(caller, "settled", MAX_SETTLEMENTS)
    nacks = [pb.Nack(lease_token=token, error="e" * 1_000, delay_ms=3_600_000) for token in tokens]
    await caller.call("Queue/Settle", pb.SettleRequest(namespaces=["settled"], nacks=nacks))
    stream.cancel()
    await caller.create([pb.CreateTaskRequest(namespace="large", payload=bytes(7_000))] * 20_000, 1)
    info = pb.ClusterInfo.FromString(await caller.call("Admin/GetClusterInfo", b""))
    indexes = range(max(info.applied_index - MAX_SETTLEMENTS, 0) + 1, info.applied_index + 1)
    acks = [pb.Ack(lease_token=index << SEQUENCE_BITS) for index in reversed(indexes)]
    await caller.call("Queue/Settle", pb.SettleRequest(namespaces=["settled"], acks=acks))


async def departing_consumers(caller: Caller) -> None:
    """Close a connection whose ten streams hold 100,000 leases."""
    names, worker = [f"left{number}" for number in range(10)], Caller(caller.address)
    async with worker.channel:
        streams = [await _lease_all(worker, name, 10_000) for name in names]
    await caller.wait_until_none("leased", *names)
    del streams


async def takeover(caller: Caller) -> None:
    """Move the leadership while sessions hold 50,000 leases, and resume the sessions on the new leader."""
    names = [f"inherited{number:07}" for number in range(5)]
    leased = [
        await _lease_all(caller, name, 10_000, session=name.encode(), session_stream=1) for name in names
    ]
    await caller.call("Admin/MoveLeader", b"")
    caller.leader_moves += 1

    async def resume(name: str, tokens: list[int]) -> None:
        start = pb.ConsumeStart(namespaces=[name], session=name.encode(), session_stream=2, held=tokens)
        acks = [pb.Ack(lease_token=token) for token in tokens]
        stream = await caller.open("Queue/Consume", pb.ConsumeRequest(start=start, acks=acks))
        await caller.wait_until_none("leased", name)
        stream.cancel()

    await asyncio.gather(*map(resume, names, [tokens for _, tokens in leased], strict=True))


async def expiring_leases(caller: Caller) -> None:
    """Let 10,000 leases expire, redrive and cancel their tasks, and let retention delete them."""
    await caller.call("Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="old", max_attempts=1))
    stream, _ = await _lease_all(caller, "old", 10_000, lease_ms=2_000)
    await caller.wait_until_none("leased", "old")
    stream.cancel()
    for change in ("redrive", "cancel"):
        await caller.call(
            "Collection/ChangeTasks", pb.ChangeTasksRequest(namespace="old", change=change, all_tasks=True)
        )
    await caller.call(
        "Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="old", retention_seconds=1)
    )
    await caller.wait_until_none("canceled", "old")


async def many_steps(caller: Caller) -> None:
    """Deliver, list and archive 900 tasks with 100 steps and a failure. 40 also have 200 annotations."""
    stream, tokens = await _lease_all(caller, "steps", 900, lease_ms=_HOUR_MS)
    suffixes = ("", f" [{StepSuffix.INNER_STEPS}]", f" [{StepSuffix.CANCELED}]")
    # A call stores one step of each task. Larger calls can exceed the peer's time limit for a write.
    for number, suffix in product(range(100), suffixes):
        selected = tokens[:40] if suffix else tokens
        steps = [pb.Extension(lease_token=token, step=f"{number:02}{suffix}") for token in selected]
        await caller.call("Queue/Settle", pb.SettleRequest(namespaces=["steps"], extensions=steps))
    nacks = [
        pb.Nack(lease_token=token, delay_ms=0, traceback='  File "a", line 1, in f\n' * 150)
        for token in tokens
    ]
    await stream.write(pb.ConsumeRequest(nacks=nacks, credit=900).SerializeToString())
    acks = [pb.Ack(lease_token=token) for token in await _receive(stream, 900)]
    await caller.call("Queue/Settle", pb.SettleRequest(namespaces=["steps"], acks=acks))
    await caller.call_all(
        "Collection/ListTasks", [pb.ListTasksRequest(namespace="steps", page_size=1_000)] * 5
    )
    await caller.call_all(
        "Archives/ReadFinished", [pb.ReadFinishedRequest(namespace="steps", page_size=1_000)] * 5
    )


async def heavy_records(caller: Caller) -> None:
    """Lease 2,000 tasks with 13 KB of metadata each and drop them, twice, and delete their namespaces."""
    names, metadata = [f"heavy.{number}" for number in range(10)], dict.fromkeys(_METADATA, "v" * 200)
    for name in names:
        await caller.create([pb.CreateTaskRequest(namespace=name, metadata=metadata)] * 200)
    request = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["heavy.*"]), credit=2_000)
    for _ in range(2):
        stream = await caller.open("Queue/Consume", request)
        await _receive(stream, request.credit)
        stream.cancel()
    await caller.wait_until_none("leased", names[-1])
    await caller.call_all("Admin/DeleteNamespace", [pb.DeleteNamespaceRequest(namespace=n) for n in names])


async def single_changes(caller: Caller) -> None:
    """Reschedule 128 tasks of 1 MiB each in concurrent calls."""
    keys, payload = list(map(str, range(128))), bytes(1 << 20)
    for key in keys:
        await caller.create([pb.CreateTaskRequest(namespace="single", unique_key=key, payload=payload)])
    changes = [
        pb.ChangeTaskRequest(namespace="single", unique_key=k, reschedule={"seconds": 1}) for k in keys
    ]
    await caller.call_all("Collection/ChangeTask", changes)


async def _receive(stream: Any, count: int) -> list[int]:
    tokens: list[int] = []
    while len(tokens) < count:
        tokens += [one.lease_token for one in pb.ConsumeResponse.FromString(await stream.read()).deliveries]
    return tokens


async def _work(stream: Any, count: int) -> None:
    """Acknowledge `count` tasks as they arrive, and request another one for each."""
    for _ in range(count):
        acks = [pb.Ack(lease_token=token) for token in await _receive(stream, 1)]
        await stream.write(pb.ConsumeRequest(acks=acks, credit=len(acks)).SerializeToString())


async def suspects(caller: Caller) -> None:
    request = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["suspects"]), credit=10_000)
    stream, _ = await _lease_all(caller, "suspects", request.credit)
    stream.cancel()
    stream = await caller.open("Queue/Consume", request)
    await _receive(stream, request.credit)
    stream.cancel()
    await _work(await caller.open("Queue/Consume", request), 500)


async def polling_process(caller: Caller) -> None:
    """One process takes 30,000 leases in 1,000 calls that share a session ID, and settles none."""
    await caller.create([pb.CreateTaskRequest(namespace="polled")] * 30_000)
    for start in range(1, 1_000, 100):
        requests = [
            pb.LeaseRequest(
                namespaces=["polled", f"polled{number}"],
                max_tasks=30,
                process_id=b"process",
                session=bytes(16),
                session_call=number,
            )
            for number in range(start, start + 100)
        ]
        await caller.call_all("Queue/Lease", requests)


async def automatic_renewals(caller: Caller) -> None:
    await caller.create([pb.CreateTaskRequest(namespace="renewed")] * 10_000)
    start = pb.ConsumeStart(namespaces=["renewed"], lease_ms=4_000)
    stream = await caller.open("Queue/Consume", pb.ConsumeRequest(start=start, credit=10_000))
    await stream.write(pb.ConsumeRequest(started_tokens=await _receive(stream, 10_000)).SerializeToString())
    await asyncio.sleep(6)


async def throttled_namespaces(caller: Caller) -> None:
    await caller.call(
        "Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="full.*", max_concurrency=1)
    )
    await caller.create([pb.CreateTaskRequest(namespace=f"full.{number}") for number in range(2_000)] * 2)
    request = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["full.*"]), credit=4_000)
    stream = await caller.open("Queue/Consume", request)
    await _receive(stream, 2_000)
    for _ in range(100):
        await caller.create([pb.CreateTaskRequest(namespace="unrelated")])


async def pattern_credit(caller: Caller) -> None:
    await caller.create([pb.CreateTaskRequest(namespace=f"wide.{number}") for number in range(10_000)])
    request = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["wide.*"]), credit=1)
    await _work(await caller.open("Queue/Consume", request), 200)


async def many_consumers(caller: Caller) -> None:
    request = pb.ConsumeRequest(start=pb.ConsumeStart(namespaces=["shared.*"]), credit=10)
    streams = await asyncio.gather(*(caller.open("Queue/Consume", request) for _ in range(1_000)))
    await caller.create([pb.CreateTaskRequest(namespace=f"shared.{number}") for number in range(1_000)])
    await caller.call("Admin/GetRows", pb.GetRowsRequest(table="consumers"))
    await caller.channel.close()
    del streams


async def key_batches(caller: Caller) -> None:
    leases = [f"lease{number}" for number in range(20)]
    await caller.call_all(
        "KeyValue/KeepLease", [pb.KeepLeaseRequest(name=name, ttl_ms=600_000) for name in leases]
    )
    writes = [
        pb.WriteKeysRequest(
            operations=[pb.KeyOperation(set=pb.KeySet(key=f"{name}/{n}", lease=name)) for n in range(1_000)]
        )
        for name in leases
    ]
    await caller.call_all("KeyValue/WriteKeys", writes)
    await caller.call("KeyValue/ListKeys", pb.ListKeysRequest(limit=10_000))
    await caller.fetch("/v1/kv?limit=10000")
    await caller.call_all("KeyValue/EndLease", [pb.EndLeaseRequest(name=name) for name in leases])


async def watchers(caller: Caller) -> None:
    async def wait_for(stream: Any, key: str) -> None:
        while key not in [one.key for one in pb.WatchKeysResponse.FromString(await stream.read()).changes]:
            pass

    request = pb.WatchKeysRequest(prefix="watched/")
    streams = await asyncio.gather(*(caller.open("KeyValue/WatchKeys", request) for _ in range(1_000)))
    await caller.call("KeyValue/SetKey", pb.SetKeyRequest(key="watched/large", value=bytes(500_000)))
    await asyncio.gather(*(wait_for(stream, "watched/large") for stream in streams))
    operations = [pb.KeyOperation(set=pb.KeySet(key=f"watched/{n}")) for n in range(1_000)]
    await caller.call("KeyValue/WriteKeys", pb.WriteKeysRequest(operations=operations))
    await asyncio.gather(*(stream.read() for stream in streams))


async def disconnect(caller: Caller) -> None:
    requests = [pb.WatchKeysRequest(prefix=f"idle/{number}") for number in range(9_000)]
    streams = []
    for at in range(0, len(requests), 500):  # Opening all streams together could time out.
        some = requests[at : at + 500]
        streams += await asyncio.gather(*(caller.open("KeyValue/WatchKeys", request) for request in some))
    await caller.channel.close()
    del streams


async def write_flood(caller: Caller) -> None:
    keys = list(map(str, range(2_000)))
    limits = [pb.SetLimitRequest(namespace="flood", limit_key=key, max_concurrency=1) for key in keys]
    await caller.call_all("Admin/SetLimit", limits)
    await caller.call_all("KeyValue/SetKey", [pb.SetKeyRequest(key=f"flood/{key}") for key in keys])


async def payload_flood(caller: Caller) -> None:
    """Send more bytes concurrently than Raft's queue holds."""
    batch = pb.CreateTasksRequest(tasks=[pb.CreateTaskRequest(namespace="flood", payload=bytes(1 << 20))])
    await caller.call_all("Collection/CreateTasks", [batch] * 120)


async def forwarded_batches(caller: Caller) -> None:
    """Send expensive batches through every follower."""
    info = pb.ClusterInfo.FromString(await caller.call("Admin/GetClusterInfo", b""))
    tasks = [
        pb.CreateTaskRequest(namespace="via", group=key, request_id=key) for key in map(str, range(5_000))
    ]
    for address in {member.service_address for member in info.members} - {caller.address}:
        follower = Caller(address)
        async with follower.channel:
            await follower.create(tasks)


async def many_connections(caller: Caller) -> None:
    """Send large batches of keys and tasks on 14 connections to each peer."""
    info = pb.ClusterInfo.FromString(await caller.call("Admin/GetClusterInfo", b""))
    keys = pb.WriteKeysRequest(operations=[{"set": {"key": f"spread/{n}"}} for n in range(1_000)])
    tasks = [pb.CreateTaskRequest(namespace="spread", group=str(n)) for n in range(500)]

    async def send(connection: Caller) -> None:
        async with connection.channel:
            await asyncio.gather(connection.call("KeyValue/WriteKeys", keys), connection.create(tasks))

    await asyncio.gather(*(send(Caller(member.service_address)) for member in [*info.members] * 14))


async def large_values(caller: Caller) -> None:
    """Write a key with a value of 1 MB on each of 14 connections to each peer."""
    info = pb.ClusterInfo.FromString(await caller.call("Admin/GetClusterInfo", b""))

    async def send(number: int, address: str) -> None:
        connection = Caller(address)
        async with connection.channel:
            await connection.call(
                "KeyValue/SetKey", pb.SetKeyRequest(key=f"large/{number}", value=bytes(10**6))
            )

    addresses = [member.service_address for member in info.members] * 14
    await asyncio.gather(*starmap(send, enumerate(addresses)))


async def tiny_pieces(caller: Caller) -> None:
    """Send one-byte chunks of HTTP/1.1 and tiny frames of HTTP/2, which cost more to read than to send."""
    chunks = b"POST /nope HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    chunks += b"1\r\n \r\n" * 100_000
    frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    frames += bytes((0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 1)) * 300_000

    host, _, port = caller.address.rpartition(":")
    for flood in (chunks, frames):
        reader, writer = await asyncio.open_connection(host, port)
        with suppress(OSError):
            writer.write(flood)
            await writer.drain()
            await reader.read(1)
        writer.close()


async def new_namespaces(caller: Caller) -> None:
    await caller.create([pb.CreateTaskRequest(namespace=f"many.{n:x>245}") for n in range(20_000)])


async def list_namespaces(caller: Caller) -> None:
    await caller.call("Admin/ListNamespaces", pb.ListNamespacesRequest(page_size=1_000))
    await caller.fetch("/v1/overview")
    await caller.fetch("/metrics")


async def pattern_settings(caller: Caller) -> None:
    await caller.call("Admin/UpdateNamespace", pb.UpdateNamespaceRequest(namespace="many.*", max_attempts=3))


async def pattern_lease(caller: Caller) -> None:
    for _ in range(2):
        await caller.call("Queue/Lease", pb.LeaseRequest(namespaces=["many.*"], max_tasks=10, wait_ms=5_000))


Scenario = Callable[[Caller], Awaitable[None]]
SCENARIOS: Final[dict[str, Scenario]] = {
    scenario.__name__: scenario
    for scenario in (
        *(keyed_tasks, large_metadata, rejected_input, json_bodies, bulk_changes, delete_namespace),
        *(settlements, departing_consumers, many_consumers, key_batches, watchers, disconnect),
        *(tiny_tasks, suspects, polling_process, automatic_renewals, throttled_namespaces, pattern_credit),
        *(
            expiring_leases,
            many_steps,
            heavy_records,
            single_changes,
            takeover,
            hostile_payloads,
            index_packing,
        ),
        *(write_flood, payload_flood, forwarded_batches, many_connections, large_values, tiny_pieces),
        # new_namespaces creates the namespaces that the three scenarios after it use.
        *(new_namespaces, list_namespaces, pattern_settings, pattern_lease),
    )
}
