"""The audit log: who changed what, as events named ``audit`` in the log of the peer that took the call.

Each call is told once: the leader that it was passed on to says nothing. What programs do many times a second
is gathered. Payloads and metadata are never told.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import unquote

import structlog
from google.protobuf import json_format
from grpc import StatusCode

from z4sql.proto import z4_pb2 as pb
from z4sql.rpc.errors import CallError
from z4sql.rpc.forwarding import is_forwarded
from z4sql.rpc.methods import Context, Guarded
from z4sql.urls import strip_credentials

_GATHER_S: Final = 1.0
_EVENTS_PER_ITERATION: Final = 200
_UNKNOWN: Final = frozenset({StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED, StatusCode.INTERNAL})
"""Ends of calls that may have been carried out."""

_log = structlog.get_logger()


@dataclass(slots=True, frozen=True)
class _Act:
    """``namespace`` None: of the whole cluster. ``count`` None: that is not known."""

    action: str
    namespace: str | None = None
    count: int | None = None
    details: Mapping[str, object] = field(default_factory=dict)
    is_frequent: bool = False


class _Caller(NamedTuple):
    user: str | None
    """None where everybody may do everything."""
    address: str


Told = Callable[[bytes, bytes | None], _Act | None]
"""What a call did, by its request and its answer; no answer: it is not known whether it did."""


def _changed_task(request: bytes, _: bytes | None) -> _Act:
    asked = pb.ChangeTaskRequest.FromString(request)
    return _Act(asked.WhichOneof("change") or "", asked.namespace, 1, is_frequent=True)


def _deleted_task(request: bytes, _: bytes | None) -> _Act:
    return _Act("remove", pb.TaskDeletion.FromString(request).reference.queue, 1, is_frequent=True)


def _changed_tasks(request: bytes, answer: bytes | None) -> _Act | None:
    asked = pb.ChangeTasksRequest.FromString(request)
    count = None if answer is None else pb.ChangeTasksResponse.FromString(answer).changed
    return None if asked.dry_run or count == 0 else _Act(asked.change, asked.namespace, count)


def _set_namespace(request: bytes, _: bytes | None) -> _Act:
    asked = pb.UpdateNamespaceRequest.FromString(request)
    settings = json_format.MessageToDict(asked, preserving_proto_field_name=True)
    for name in ("namespace", "request_id"):
        settings.pop(name, None)
    return _Act("set", asked.namespace, 1, {"settings": settings})


def _deleted_namespace(request: bytes, answer: bytes | None) -> _Act:
    count = None if answer is None else pb.DeleteNamespaceResponse.FromString(answer).tasks
    return _Act("delete_namespace", pb.DeleteNamespaceRequest.FromString(request).namespace, count)


def _set_limit(request: bytes, _: bytes | None) -> _Act:
    asked = pb.SetLimitRequest.FromString(request)
    limit = json_format.MessageToDict(asked, preserving_proto_field_name=True)
    limit.pop("namespace", None)
    return _Act("set_limit", asked.namespace, 1, {"limit": limit})


def _set_quota(request: bytes, _: bytes | None) -> _Act:
    asked = pb.SetQuotaRequest.FromString(request)
    limits = {name: getattr(asked, name) for name in ("max_tasks", "max_bytes") if asked.HasField(name)}
    return _Act("set_quota", asked.namespace, 1, {"quota": limits})


def _set_schedule(request: bytes, _: bytes | None) -> _Act:
    schedule = pb.SetScheduleRequest.FromString(request).schedule
    when = schedule.cron or f"every {schedule.every_ms} ms"
    details = {"schedule": schedule.name or schedule.namespace, "when": when}
    return _Act("set_schedule", schedule.namespace, 1, details)


def _changed_schedule(request: bytes, _: bytes | None) -> _Act:
    asked = pb.ChangeScheduleRequest.FromString(request)
    details = {"schedule": asked.name or asked.namespace}
    return _Act(f"{asked.WhichOneof('change')}_schedule", asked.namespace, 1, details)


def _added_member(request: bytes, _: bytes | None) -> _Act:
    asked = pb.AddClusterMemberRequest.FromString(request)
    return _Act("add_member", None, 1, {"member": asked.member_id})


def _removed_member(request: bytes, _: bytes | None) -> _Act:
    asked = pb.RemoveClusterMemberRequest.FromString(request)
    return _Act("remove_member", None, 1, {"member": asked.member_id})


def _set_faults(request: bytes, _: bytes | None) -> _Act:
    asked = json_format.MessageToDict(pb.SetFaultsRequest.FromString(request))
    return _Act("set_faults", None, 1, {"member": asked.pop("memberId", None), "faults": asked})


def _moved_leader(_: bytes, answer: bytes | None) -> _Act:
    leader = "" if answer is None else pb.MoveLeaderResponse.FromString(answer).leader_id
    return _Act("move_leader", None, 1, {"member": leader})


def _drained_member(request: bytes, _: bytes | None) -> _Act:
    asked = pb.DrainMemberRequest.FromString(request)
    return _Act("use_member" if asked.undo else "drain_member", None, 1, {"member": asked.member_id})


def _set_placement(request: bytes, _: bytes | None) -> _Act:
    asked = pb.Placement.FromString(request)
    return _Act("set_placement", details={"placement": json_format.MessageToDict(asked)})


def _created_shard(request: bytes, _: bytes | None) -> _Act:
    asked = pb.CreateShardRequest.FromString(request)
    return _Act("set_shard" if asked.change else "create_shard", details={"shard": asked.name})


def _deleted_shard(request: bytes, _: bytes | None) -> _Act:
    return _Act("delete_shard", details={"shard": pb.DeleteShardRequest.FromString(request).name})


def _placed_replica(request: bytes, _: bytes | None) -> _Act:
    asked = pb.PlaceReplicaRequest.FromString(request)
    details = {"shard": asked.shard, "member": asked.member_id}
    return _Act("remove_replica" if asked.undo else "add_replica", details=details)


def _wrote_keys(request: bytes, _: bytes | None) -> _Act:
    return _Act("write_keys", None, len(pb.WriteKeysRequest.FromString(request).operations), is_frequent=True)


def _set_archive(request: bytes, _: bytes | None) -> _Act:
    archive = pb.SetArchiveRequest.FromString(request).archive
    details = {"location": strip_credentials(archive.location)}
    return _Act("set_archive", archive.namespace, 1, details, is_frequent=True)


_TOLD: Final[Mapping[str, Told]] = {
    "/z4.Collection/ChangeTask": _changed_task,
    "/z4.Queue/Delete": _deleted_task,
    "/z4.Collection/ChangeTasks": _changed_tasks,
    "/z4.Admin/UpdateNamespace": _set_namespace,
    "/z4.KeyValue/SetKey": lambda _request, _answer: _Act("write_keys", None, 1, is_frequent=True),
    "/z4.KeyValue/DeleteKey": lambda _request, _answer: _Act("write_keys", None, 1, is_frequent=True),
    "/z4.KeyValue/WriteKeys": _wrote_keys,
    "/z4.KeyValue/EndLease": lambda _request, _answer: _Act("end_lease", None, 1, is_frequent=True),
    "/z4.Admin/SetLimit": _set_limit,
    "/z4.Admin/SetQuota": _set_quota,
    "/z4.Admin/DeleteNamespace": _deleted_namespace,
    "/z4.Schedules/SetSchedule": _set_schedule,
    "/z4.Schedules/ChangeSchedule": _changed_schedule,
    "/z4.Archives/SetArchive": _set_archive,
    "/z4.Admin/AddClusterMember": _added_member,
    "/z4.Admin/RemoveClusterMember": _removed_member,
    "/z4.Admin/MoveLeader": _moved_leader,
    "/z4.Admin/DrainMember": _drained_member,
    "/z4.Admin/SetPlacement": _set_placement,
    "/z4.Admin/CreateShard": _created_shard,
    "/z4.Admin/DeleteShard": _deleted_shard,
    "/z4.Admin/PlaceReplica": _placed_replica,
    "/z4.Admin/ProposeToShard": lambda _request, _answer: _Act("write_keys", None, 1, is_frequent=True),
    "/z4.Admin/SetFaults": _set_faults,
    "/z4.Admin/Backup": lambda _request, _answer: _Act("backup"),
}


class AuditLog:
    """Writes the audit events of one peer."""

    def __init__(self) -> None:
        self._gathered: Counter[tuple[_Caller, str, str | None, tuple[tuple[str, object], ...]]] = Counter()
        """The counts of frequent actions, by caller, action, namespace and details."""

    def ended(self, path: str, request: bytes, end: bytes | CallError, context: Context) -> None:
        """A call of the method ``path`` has ended, with an answer or an error."""
        told = _TOLD.get(path)
        if told is None or is_forwarded(context):
            return
        if isinstance(end, bytes):
            act = told(request, end)
            if act is not None and act.is_frequent:
                self._gather(_caller(context), act.action, act.namespace, act.count or 1, **act.details)
            elif act is not None:
                _tell(_caller(context), act)
        elif end.code in _UNKNOWN and (act := told(request, None)) is not None:
            details = {**act.details, "reason": end.message}
            _tell(_caller(context), replace(act, count=None, details=details), outcome="unknown")

    def created(self, counts: Mapping[str, int], context: Context) -> None:
        """So many tasks were created in each namespace by one call."""
        if sum(counts.values()) > 1 and not is_forwarded(context):
            for namespace, count in counts.items():
                self._gather(_caller(context), "create", namespace, count)

    def stream(self, context: Context) -> Callable[[str], None]:
        """To be told the namespace of each task that a stream creates, also when it has ended."""
        if is_forwarded(context):
            return lambda _namespace: None
        caller = _caller(context)
        return lambda namespace: self._gather(caller, "create", namespace, 1)

    def flush(self, max_events: int | None = None) -> None:
        """Log the gathered events. Those beyond ``max_events`` follow in later iterations of the loop."""
        for key in list(islice(self._gathered, max_events)):
            caller, action, namespace, details = key
            _tell(caller, _Act(action, namespace, self._gathered.pop(key), dict(details)))
        if self._gathered:
            asyncio.get_running_loop().call_soon(self.flush, max_events)

    def _gather(
        self, caller: _Caller, action: str, namespace: str | None, count: int, **details: object
    ) -> None:
        if not self._gathered:
            asyncio.get_running_loop().call_later(_GATHER_S, self.flush, _EVENTS_PER_ITERATION)
        self._gathered[caller, action, namespace, tuple(details.items())] += count


def _tell(caller: _Caller, act: _Act, outcome: str = "done") -> None:
    _log.info(
        "audit",
        action=act.action,
        user=caller.user,
        address=caller.address,
        namespace=act.namespace,
        count=act.count,
        outcome=outcome,
        **act.details,
    )


def _caller(context: Context) -> _Caller:
    user = context.admitted.user_name if isinstance(context, Guarded) else None
    # grpcio has another form than addresses have elsewhere.
    return _Caller(user, unquote(context.peer().removeprefix("ipv4:").removeprefix("ipv6:")))
