"""Builds the audit event of a call from its declaration, request and response.

By default, an event has the declared action, the namespace of the request and a count of 1. A function that
is registered for the request type can refine it. Events never include payloads, metadata or credentials.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import singledispatch
from operator import attrgetter

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.message_types import get_request_type
from z4sql.proto.rpcs import Declaration
from z4sql.urls import strip_credentials


@dataclass(slots=True)
class AuditEvent:
    """An audit log entry that describes what one RPC changed, such as the tasks or settings of a
    namespace.
    """

    action: str
    namespace: str | None
    """The affected namespace, or None if the change concerns the cluster."""
    count: int | None
    """The number of affected objects, or None if it is unknown or does not apply."""
    details: Mapping[str, object] = field(default_factory=dict)


def build_event(declaration: Declaration, request: bytes, response: bytes | None) -> AuditEvent | None:
    """Describe a call for the audit log.

    Args:
        declaration: The declaration of the RPC.
        request: The encoded request.
        response: The encoded response, or None if the outcome is unknown.

    Returns:
        The event, or None if the RPC is not audited or the call is a ChangeTasks that changed nothing.
    """
    if declaration.audit is None:
        return None

    message = get_request_type(declaration.path).FromString(request)
    namespace = None if declaration.namespaces is None else attrgetter(declaration.namespaces)(message)
    event = AuditEvent(declaration.audit, namespace, count=1)
    _refine(message, response, event)

    is_noop = isinstance(message, pb.ChangeTasksRequest) and (message.dry_run or event.count == 0)
    return None if is_noop else event


@singledispatch
def _refine(_request: Message, _response: bytes | None, _event: AuditEvent) -> None:
    """Fill in the parts of an audit event that depend on the type of the request.

    This default implementation leaves the event unchanged.
    """


@_refine.register
def _refine_change_task(request: pb.ChangeTaskRequest, response: bytes | None, event: AuditEvent) -> None:
    event.action = request.WhichOneof("change") or ""

    further_count = len(request.further_tasks)
    if further_count and response is not None:
        further_count = len(pb.ChangeTaskResponse.FromString(response).further_tasks)
    event.count = 1 + further_count


@_refine.register
def _refine_change_tasks(request: pb.ChangeTasksRequest, response: bytes | None, event: AuditEvent) -> None:
    event.action = request.change

    details: dict[str, object] = {}
    if request.task_name:
        details["task_name"] = request.task_name
    if request.error_fingerprint:
        details["error_fingerprint"] = request.error_fingerprint
    if request.metadata:
        # The pairs often identify a person, and erasure does not reach the audit log.
        details["selected_by"] = "metadata"
    event.details = details

    if response is not None:
        event.count = pb.ChangeTasksResponse.FromString(response).changed


@_refine.register
def _refine_cancel_batch(request: pb.CancelBatchRequest, response: bytes | None, event: AuditEvent) -> None:
    event.count = pb.CancelBatchResponse.FromString(response or b"").canceled
    event.details = {"batch": request.batch}


@_refine.register
def _refine_update_namespace(
    request: pb.UpdateNamespaceRequest, _response: bytes | None, event: AuditEvent
) -> None:
    event.details = {"settings": _to_dict(request, "namespace", "request_id")}


@_refine.register
def _refine_delete_namespace(
    _request: pb.DeleteNamespaceRequest, response: bytes | None, event: AuditEvent
) -> None:
    event.count = pb.DeleteNamespaceResponse.FromString(response or b"").tasks


@_refine.register
def _refine_set_limit(request: pb.SetLimitRequest, _response: bytes | None, event: AuditEvent) -> None:
    event.details = {"limit": _to_dict(request, "namespace")}


@_refine.register
def _refine_set_quota(request: pb.SetQuotaRequest, _response: bytes | None, event: AuditEvent) -> None:
    limits = {field.name: value for field, value in request.ListFields() if field.name != "namespace"}
    event.namespace = request.namespace
    event.details = {"quota": limits}


@_refine.register
def _refine_set_schedule(request: pb.SetScheduleRequest, _response: bytes | None, event: AuditEvent) -> None:
    schedule = request.schedule
    when = schedule.cron or f"every {schedule.every_ms} ms"
    event.details = {"schedule": schedule.name or schedule.namespace, "when": when}


@_refine.register
def _refine_change_schedule(
    request: pb.ChangeScheduleRequest, _response: bytes | None, event: AuditEvent
) -> None:
    event.action = f"{request.WhichOneof('change')}_schedule"
    event.details = {"schedule": request.name or request.namespace}


@_refine.register
def _refine_set_archive(request: pb.SetArchiveRequest, _response: bytes | None, event: AuditEvent) -> None:
    event.details = {"location": strip_credentials(request.archive.location)}


@_refine.register
def _refine_write_keys(request: pb.WriteKeysRequest, _response: bytes | None, event: AuditEvent) -> None:
    event.count = len(request.operations)


@_refine.register
def _refine_membership(
    request: pb.AddClusterMemberRequest | pb.RemoveClusterMemberRequest,
    _response: bytes | None,
    event: AuditEvent,
) -> None:
    event.details = {"member": request.member_id}


@_refine.register
def _refine_move_leader(_request: pb.MoveLeaderRequest, response: bytes | None, event: AuditEvent) -> None:
    event.details = {"member": pb.MoveLeaderResponse.FromString(response or b"").leader_id}


@_refine.register
def _refine_drain_member(request: pb.DrainMemberRequest, _response: bytes | None, event: AuditEvent) -> None:
    if request.undo:
        event.action = "use_member"
    event.details = {"member": request.member_id}


@_refine.register
def _refine_set_placement(request: pb.Placement, _response: bytes | None, event: AuditEvent) -> None:
    event.count = None
    event.details = {"placement": MessageToDict(request)}


@_refine.register
def _refine_set_faults(request: pb.SetFaultsRequest, _response: bytes | None, event: AuditEvent) -> None:
    faults = MessageToDict(request)
    member = faults.pop("memberId", None)
    event.details = {"member": member, "faults": faults}


@_refine.register
def _refine_backup(_request: pb.BackupRequest, _response: bytes | None, event: AuditEvent) -> None:
    event.count = None


@_refine.register
def _refine_create_shard(request: pb.CreateShardRequest, _response: bytes | None, event: AuditEvent) -> None:
    if request.change:
        event.action = "set_shard"
    event.count = None
    event.details = {"shard": request.name}


@_refine.register
def _refine_delete_shard(request: pb.DeleteShardRequest, _response: bytes | None, event: AuditEvent) -> None:
    event.count = None
    event.details = {"shard": request.name}


@_refine.register
def _refine_place_replica(
    request: pb.PlaceReplicaRequest, _response: bytes | None, event: AuditEvent
) -> None:
    if request.undo:
        event.action = "remove_replica"
    event.count = None
    event.details = {"shard": request.shard, "member": request.member_id}


def _to_dict(request: Message, *omitted: str) -> dict[str, object]:
    fields = MessageToDict(request, preserving_proto_field_name=True)
    return {name: value for name, value in fields.items() if name not in omitted}
