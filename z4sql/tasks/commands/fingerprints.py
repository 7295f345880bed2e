"""Hashes requests, to distinguish a retry from a different request that has the same request ID."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b

from raftcore import require
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import (
    namespace_of_new_task,
)
from z4sql.tasks.formats.model import (
    NewTask,
)
from z4sql.tasks.formats.record import (
    REQUEST_FIELDS_OFFSET,
)

FINGERPRINT_BYTES = 16
_DELAY = struct.Struct(">Q")
_ONE_TASK = (1).to_bytes(4, "big")
"""The task count at the start of a batch's fingerprint input."""
_MAX_CACHED_SCOPES = 1_024


def add_batches(
    envelope: pb.Command,
    request_ids: Sequence[str],
    task_keys: Sequence[bytes],
    timings: Sequence[bytes],
    records: Sequence[bytes],
) -> None:
    """Give each task the ID, scope and fingerprint of a batch that has only this task.

    ``timings`` holds the key or the delay of each task, as in `fingerprint_batch`.
    """
    require(not envelope.request_id, "these batches cannot be merged")
    command = envelope.create_tasks
    contents = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    for position, payload in command.payloads.items():
        contents[position] += payload
    for position, unique in command.unique_tasks.items():
        contents[position] += unique.SerializeToString()
    scopes, fingerprints = [], []
    for request_id, task_key, timing, content in zip(request_ids, task_keys, timings, contents, strict=True):
        scopes.append(_namespace_scope(namespace_of_new_task(task_key)) if request_id else b"")
        fingerprints.append(digest(_ONE_TASK + timing + content) if request_id else b"")
    command.batches.request_ids.extend(request_ids)
    command.batches.scopes.extend(scopes)
    command.batches.fingerprints.extend(fingerprints)


def digest(data: bytes) -> bytes:
    """Hash a request's content, to distinguish a retry from a different request with the same request ID."""
    return blake2b(data, digest_size=FINGERPRINT_BYTES).digest()


def identify(command: pb.Command, request_id: str, content: bytes, scope: bytes) -> pb.Command:
    """Return ``command`` with the fields that identify a retry, if ``request_id`` is given."""
    if request_id:
        command.request_id, command.fingerprint, command.request_scope = request_id, digest(content), scope
    return command


def compute_scope(parts: Iterable[bytes]) -> bytes:
    """Return a hash of the namespaces in a request. Request IDs are unique only within this scope.

    ``parts`` holds the key prefixes of the namespaces. The scope prevents one tenant's request IDs from
    affecting another tenant's requests.
    """
    return digest(b"".join(sorted(parts)))


@lru_cache(_MAX_CACHED_SCOPES)
def _namespace_scope(ns_prefix: bytes) -> bytes:
    """Return the `compute_scope` of a request for one namespace."""
    return compute_scope((ns_prefix,))


def encode_delay(task: NewTask) -> bytes:
    """Encode a task's delay as input for the request hash that detects retries.

    The result never equals the encoding of an absolute time in or after 1970.
    """
    return _DELAY.pack(task.tts_seconds * 1_000 + task.tts_ms)


def fingerprint_batch(
    command: pb.CreateTasks, task_keys: Sequence[bytes], records: Sequence[bytes], delays: Mapping[int, bytes]
) -> bytes:
    """Return a hash of all tasks in a request, which is used to recognize a retry of the request.

    The hash does not depend on how the client serialized the request.
    """
    times = list(task_keys)
    for position, delay in delays.items():
        times[position] = delay
    # `add_batches` must compute the same hash for a batch of one task.
    payloads = [command.payloads[position] for position in sorted(command.payloads)]
    unique = [command.unique_tasks[at].SerializeToString() for at in sorted(command.unique_tasks)]
    requested = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    return digest(b"".join((len(times).to_bytes(4, "big"), *times, *requested, *payloads, *unique)))


def fingerprint_task(task: NewTask, metadata_text: bytes, extras: bytes) -> bytes:
    """Return a hash of one requested task, which is used to recognize a retry of the request.

    If the task has a delay, the hash includes the delay instead of the delivery time. A later retry therefore
    has the same hash.
    """
    delay_ms = task.tts_seconds * 1_000 + task.tts_ms
    time = f"+{delay_ms}" if delay_ms else str(task.deliver_at_us)
    times = f"{time}|{task.expire_at_us}|"
    if task.unique_key:
        times += f"{task.unique_for_ms}|{task.on_existing}|"
    requested = extras + f"{times}{len(task.namespace)}|{task.namespace}|".encode()
    return digest(requested + len(metadata_text).to_bytes(4, "big") + metadata_text + task.payload)
