"""Builds commands, and applies them to a `KvMachine` without a host."""

import re

from raftcore.core.codec import encode_group
from raftcore.core.types import Entry, EntryKind, Index, Term
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv._pb.kv_pb2 import WriteResult
from raftcore.kv.machine import KvMachine


def Command(stamp_us: int, request_id: bytes, operation) -> pb.Command:
    field = re.sub("(?<=[a-z])(?=[A-Z])", "_", type(operation).__name__).lower()
    return pb.Command(stamp_us=stamp_us, request_id=request_id, **{field: operation})


def Set(key: bytes, value: bytes, ttl_ms: int = 0, lease: bytes = b"") -> pb.Set:
    return pb.Set(key=key, value=value, ttl_ms=ttl_ms, lease=lease)


def Delete(key: bytes, expected_version: int | None = None) -> pb.Delete:
    return pb.Delete(key=key, expected_version=expected_version)


def Batch(*operations, conditions=()) -> pb.Batch:
    wrapped_operations = [pb.Operation(**{type(each).__name__.lower(): each}) for each in operations]
    return pb.Batch(operations=wrapped_operations, conditions=conditions)


def Lease(name: bytes, ttl_ms: int) -> pb.Lease:
    return pb.Lease(name=name, ttl_ms=ttl_ms)


def EndLease(name: bytes) -> pb.EndLease:
    return pb.EndLease(name=name)


def Sweep(limit: int) -> pb.Sweep:
    return pb.Sweep(limit=limit)


class Driver:
    """A `KvMachine` with helpers that apply commands as consecutive log entries."""

    def __init__(self, table, *bounds) -> None:
        self.machine = KvMachine(table, *bounds)
        self.machine.open()

    def entry(self, *commands: Command) -> list[WriteResult]:
        index = Index(self.machine.applied + 1)
        data = encode_group([each.SerializeToString() for each in commands])
        (responses,) = self.machine.apply([Entry(Term(1), index, EntryKind.COMMANDS, data)])
        return [WriteResult.FromString(response) for response in responses]

    def do(self, operation, stamp_us: int = 0, request_id: bytes = b"") -> WriteResult:
        (write_result,) = self.entry(Command(stamp_us, request_id, operation))
        return write_result
