"""Creates the task of a namespace's ``on_dead`` hook, in the command that makes a task dead."""

import json

from z4sql.proto.fields import Extra
from z4sql.proto.hooks import HOOK_SUFFIX, build_hook_metadata
from z4sql.tasks.formats.keys import (
    decode_namespace,
    encode_suffix,
    format_key_id,
    namespace_of_task,
    namespace_prefix,
)
from z4sql.tasks.formats.record import Record, metadata_json, new_record
from z4sql.tasks.formats.terms import PENDING_DIGESTS
from z4sql.tasks.transitions.new_tasks import NO_SCHEDULING_KEY, charge_quotas, count_new_tasks, store_tasks
from z4sql.tasks.transitions.quotas import extend_to_hook
from z4sql.tasks.transitions.state import Tables
from z4sql.tasks.transitions.table import get_id_key


def create_hook_task(tables: Tables, task_key: bytes, dead: Record) -> None:
    """Create the hook's task for a task that has just become dead, if its namespace has ``on_dead``.

    The new task counts toward quotas, but they never reject it. Otherwise, a full quota would lose the hook.
    They instead reject the creates and redrives that would permit further deaths.
    """
    settings = tables.namespaces.get_settings(namespace_of_task(task_key))
    if settings is None or not settings.on_dead:
        return

    namespace = decode_namespace(task_key)
    extend_to_hook(tables, namespace.encode())

    monotonic_us, wall_us = tables.now
    metadata = build_hook_metadata(
        namespace,
        format_key_id(get_id_key(task_key, dead)),
        json.loads(dead.metadata),
        dead.extras.get(Extra.UNIQUE_KEY, b"").decode(),
        dead.last_error.decode(errors="replace"),
    )
    payload = tables.tasks.read_payload(task_key, dead)
    data = new_record(
        created_at_us=monotonic_us,
        due_us=monotonic_us,
        metadata_text=metadata_json(metadata),
        payload=payload,
        request_id=b"",
    )

    ns_prefix = namespace_prefix((namespace + HOOK_SUFFIX).encode())
    key = ns_prefix + encode_suffix(wall_us, tables.sequences.take(1))
    payloads = {}
    if dead.has_external_payload:
        payloads[key] = payload
        # The copy is not part of the command, so the size of the log entry does not bound it.
        tables.tasks.unwritten_bytes += len(payload)

    charge_quotas(tables, [key], [data])
    store_tasks(
        tables,
        [key],
        [data],
        scheduling_keys=[NO_SCHEDULING_KEY],
        digests=[PENDING_DIGESTS],
        payloads=payloads,
    )
    count_new_tasks(tables, {ns_prefix: 1}, monotonic_us)
