"""Removes from responses the data that a caller is not permitted to read.

The peer that authenticated the caller applies these functions, so they also cover responses that the leader
produced. Each function takes the encoded request and response, and returns the encoded redacted response.
"""

from __future__ import annotations

from z4sql.proto import z4_pb2 as pb

_SCHEDULE_OUTPUTS = ("created_at", "last_at", "next_times", "tasks")


def redact_changed_task(_request: bytes, response: bytes) -> bytes:
    """Reduce the task in a ChangeTask response to its namespace, ID, state and etag."""
    full = pb.ChangeTaskResponse.FromString(response)
    redacted = pb.ChangeTaskResponse(forwarded_to=full.forwarded_to)
    if full.HasField("task"):
        task = full.task
        redacted.task.CopyFrom(
            pb.Task(namespace=task.namespace, id=task.id, state=task.state, etag=task.etag)
        )
    return redacted.SerializeToString()


def redact_set_schedule(request: bytes, response: bytes) -> bytes:
    """Replace a SetSchedule response with the schedule that the caller sent, plus its name and state."""
    schedule = pb.SetScheduleRequest.FromString(request).schedule
    for name in _SCHEDULE_OUTPUTS:
        schedule.ClearField(name)
    stored = pb.Schedule.FromString(response)
    schedule.name, schedule.paused = stored.name, stored.paused
    return schedule.SerializeToString()


def redact_changed_schedule(_request: bytes, response: bytes) -> bytes:
    """Reduce the schedule in a ChangeSchedule response to its namespace, name and state."""
    full = pb.ChangeScheduleResponse.FromString(response)
    schedule = pb.Schedule(
        namespace=full.schedule.namespace, name=full.schedule.name, paused=full.schedule.paused
    )
    return pb.ChangeScheduleResponse(schedule=schedule, task_id=full.task_id).SerializeToString()


def redact_cluster_info(_request: bytes, response: bytes) -> bytes:
    """Remove the load and disk figures, which are also metrics, from a GetClusterInfo response."""
    info = pb.ClusterInfo.FromString(response)
    info.ClearField("host")
    for member in info.members:
        if member.HasField("report"):
            clear_disk_figures(member.report)
    return info.SerializeToString()


def clear_disk_figures(report: pb.MemberReport) -> None:
    """Clear the disk figures of a healthy member. Those of a low disk explain why writes are rejected."""
    if not report.disk_is_low:
        report.disk_free_bytes = report.disk_reserve_bytes = 0
