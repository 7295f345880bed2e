"""Hashes requests, to distinguish a retry from a different request that has the same request ID."""

import struct
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b

from raftcore import require
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import namespace_of_new_task
from z4sql.tasks.formats.model import NewTask
from z4sql.tasks.formats.record import REQUEST_FIELDS_OFFSET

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

    # The parts of each task have the same order as in `fingerprint_batch`.
    contents = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    for position, payload in command.payloads.items():
        contents[position] += payload
    for position, unique in command.unique_tasks.items():
        contents[position] += unique.SerializeToString()

    scopes = []
    fingerprints = []
    for request_id, task_key, timing, content in zip(request_ids, task_keys, timings, contents, strict=True):
        if request_id:
            scopes.append(_namespace_scope(namespace_of_new_task(task_key)))
            fingerprints.append(digest(_ONE_TASK + timing + content))
        else:
            scopes.append(b"")
            fingerprints.append(b"")

    command.batches.request_ids.extend(request_ids)
    command.batches.scopes.extend(scopes)
    command.batches.fingerprints.extend(fingerprints)


def digest(data: bytes) -> bytes:
    """Hash a request's content, to distinguish a retry from a different request with the same request ID."""
    return blake2b(data, digest_size=FINGERPRINT_BYTES).digest()


def identify(command: pb.Command, request_id: str, content: bytes, scope: bytes) -> pb.Command:
    """Return ``command`` with the fields that identify a retry, if ``request_id`` is given."""
    if request_id:
        command.request_id = request_id
        command.fingerprint = digest(content)
        command.request_scope = scope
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


def fingerprint_batch(command: pb.CreateTasks, timings: Sequence[bytes], records: Sequence[bytes]) -> bytes:
    """Return a hash of all tasks in a request, which is used to recognize a retry of the request.

    ``timings`` holds the key or the delay of each task. The hash does not depend on how the client serialized
    the request.
    """
    # `add_batches` must compute the same hash for a batch of one task.
    task_count = len(timings).to_bytes(4, "big")
    requested = [record[REQUEST_FIELDS_OFFSET:] for record in records]
    payloads = [command.payloads[position] for position in sorted(command.payloads)]
    unique = [command.unique_tasks[position].SerializeToString() for position in sorted(command.unique_tasks)]
    return digest(b"".join((task_count, *timings, *requested, *payloads, *unique)))


def fingerprint_task(task: NewTask, metadata_text: bytes, extras: bytes) -> bytes:
    """Return a hash of one requested task, which is used to recognize a retry of the request.

    If the task has a delay, the hash includes the delay instead of the delivery time. A later retry therefore
    has the same hash.
    """
    delay_ms = task.tts_seconds * 1_000 + task.tts_ms
    timing = f"+{delay_ms}" if delay_ms else str(task.deliver_at_us)
    options = f"{timing}|{task.expire_at_us}|"
    if task.unique_key:
        options += f"{task.unique_for_ms}|{task.on_existing}|"

    # The namespace and the metadata follow their lengths, so that the boundaries between fields are unique.
    requested = extras + f"{options}{len(task.namespace)}|{task.namespace}|".encode()
    metadata_length = len(metadata_text).to_bytes(4, "big")
    return digest(requested + metadata_length + metadata_text + task.payload)
