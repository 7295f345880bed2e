"""The server and the client reject the same RPCs and fields until the cluster version supports them."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
from google.protobuf.message import Message
from grpc import StatusCode

from z4sql.client.connections.compatibility import find_upgrade_error
from z4sql.proto import since
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import DECLARATIONS, Rpc
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context, LocalCall, Methods
from z4sql.versions import NEWEST


class Leader:
    """Stands in for forwarding, and records the calls that would reach the leader."""

    def __init__(self) -> None:
        self.calls: list[Rpc] = []

    async def forward(self, rpc: Rpc, _data: bytes, _context: Context) -> bytes:
        self.calls.append(rpc)
        return b""


@pytest.fixture
def trial_declarations(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Declare some existing fields and one RPC as new."""
    fields = {"CreateTaskRequest": "metadata", "Schedule": "group", "SetLimitRequest": "burst"}
    monkeypatch.setattr(since, "FIELDS_SINCE", {kind: {name: NEWEST} for kind, name in fields.items()})
    monkeypatch.setitem(DECLARATIONS, Rpc.SET_QUOTA, replace(Rpc.SET_QUOTA.declaration, since=NEWEST))
    since._compile_checks.cache_clear()
    yield
    since._compile_checks.cache_clear()


def test_declarations_name_existing_fields_and_known_versions() -> None:
    for kind, fields in since.FIELDS_SINCE.items():
        assert fields.keys() <= set(pb.DESCRIPTOR.message_types_by_name[kind].fields_by_name)
        assert all(version <= NEWEST for version in fields.values())
    assert all(declaration.since <= NEWEST for declaration in DECLARATIONS.values())


@pytest.mark.usefixtures("trial_declarations")
@pytest.mark.parametrize("version", [NEWEST - 1, NEWEST])
@pytest.mark.parametrize(
    ("rpc", "message", "new_part"),
    [
        (Rpc.SET_QUOTA, pb.SetQuotaRequest(), Rpc.SET_QUOTA),
        (Rpc.SET_LIMIT, pb.SetLimitRequest(burst=0), "burst"),
        (Rpc.SET_LIMIT, pb.SetLimitRequest(max_concurrency=1), ""),
        (Rpc.SET_SCHEDULE, pb.SetScheduleRequest(schedule={"group": "g"}), "group"),
        (Rpc.SET_SCHEDULE, pb.SetScheduleRequest(schedule={"name": "n"}), ""),
        (Rpc.CREATE_TASKS, pb.CreateTasksRequest(tasks=[{}, {"metadata": {"a": "b"}}]), "metadata"),
        (Rpc.CREATE_TASKS, pb.CreateTasksRequest(tasks=[{"group": "g"}]), ""),
    ],
)
async def test_new_part_of_a_request_reaches_neither_an_old_peer_nor_the_leader(
    rpc: Rpc, message: Message, new_part: str, version: int
) -> None:
    is_rejected, data = bool(new_part) and version < NEWEST, message.SerializeToString()
    for request in (message, data):
        error = find_upgrade_error(rpc, request, version)
        assert (error and error.field) == (new_part if is_rejected else None)

    leader, handled = Leader(), []

    async def handle(request: Message, _context: Context) -> bytes:
        handled.append(request)
        return b""

    methods = Methods(forwarding=leader, cluster_version=lambda: version)
    methods.add(rpc, handle)
    if is_rejected:
        with pytest.raises(CallError) as caught:
            await methods.unary_calls[rpc](data, LocalCall((), None))
        assert (caught.value.code, caught.value.reason) == (
            StatusCode.FAILED_PRECONDITION,
            "UPGRADE_INCOMPLETE",
        )
        assert caught.value.field == new_part.removeprefix(rpc)
        assert not (leader.calls or handled)
    else:
        await methods.unary_calls[rpc](data, LocalCall((), None))
        assert (leader.calls, handled) == (([rpc], []) if rpc.declaration.leader_only else ([], [message]))
