"""Tests for request validation and for the encoding of errors that are sent to clients."""

import pytest

from raftcore.core.errors import DiskFull, OutcomeUnknown
from raftcore.kv import shard
from raftcore.kv._pb.kv_pb2 import (
    Batch,
    Command,
    Condition,
    Delete,
    EndLease,
    Failure,
    Lease,
    Operation,
    Set,
    Sweep,
)
from raftcore.kv.errors import BadRequest, Full, KvError, NotTheLeader, decode_failure, failure
from raftcore.kv.shard import check


def writing(request_id: bytes = b"id", **operation) -> Command:
    return Command(request_id=request_id, **operation)


def batch(*operations: Operation, conditions: tuple[Condition, ...] = ()) -> Command:
    return writing(batch=Batch(operations=operations, conditions=conditions))


@pytest.mark.parametrize(
    ("command", "named"),
    [
        (writing(b"", set=Set(key=b"k")), "request_id"),
        (writing(b"i" * 65, set=Set(key=b"k")), "request_id"),
        (writing(set=Set(value=b"v")), "key"),
        (writing(set=Set(key=b"k" * (shard.MAX_KEY_BYTES + 1))), "key"),
        (writing(delete=Delete()), "key"),
        (writing(set=Set(key=b"k", value=b"v" * (shard.MAX_VALUE_BYTES + 1))), "value"),
        (writing(set=Set(key=b"k", expected_value=b"v", expected_version=1)), "expected_value"),
        (writing(set=Set(key=b"k", ttl_ms=1, lease=b"l")), "ttl_ms"),
        (writing(set=Set(key=b"k", ttl_ms=shard.MAX_TTL_MS + 1)), "ttl_ms"),
        (writing(lease=Lease(name=b"l")), "ttl_ms"),
        (writing(lease=Lease(ttl_ms=1)), "name"),
        (writing(end_lease=EndLease()), "name"),
        (writing(sweep=Sweep(limit=1)), "operation"),
        (writing(), "operation"),
        (batch(), "operations"),
        (batch(*[Operation(delete=Delete(key=b"k"))] * (shard.MAX_BATCH_SIZE + 1)), "operations"),
        (batch(Operation()), r"operations\[0\]\.set"),
        (
            batch(Operation(delete=Delete(key=b"k")), Operation(set=Set(key=b"k", expected_version=1))),
            r"operations\[1\]\.expected_version: not allowed in a batch operation",
        ),
        (
            batch(Operation(delete=Delete(key=b"k")), conditions=(Condition(key=b"k"),)),
            r"conditions\[0\]\.expected_version",
        ),
        (
            batch(*[Operation(set=Set(key=b"k", value=b"v" * (1 << 20)))] * 8),
            "operations: must be at most 8388608 bytes",
        ),
    ],
)
def test_validation_error_names_the_invalid_field(command: Command, named: str) -> None:
    with pytest.raises(BadRequest, match=f"^{named}"):
        check(command)


@pytest.mark.parametrize(
    ("command", "added"),
    [
        (writing(set=Set(key=b"k", expected_value=b"")), 1),
        (writing(set=Set(key=b"k" * shard.MAX_KEY_BYTES, lease=b"l")), shard.MAX_KEY_BYTES),
        (writing(delete=Delete(key=b"k", expected_version=0)), 0),
        (writing(b"", lease=Lease(name=b"l", ttl_ms=1)), 0),
        (writing(b"", end_lease=EndLease(name=b"l")), 0),
        (
            batch(
                Operation(set=Set(key=b"k", value=b"vv")),
                conditions=(Condition(key=b"k", expected_version=0),),
            ),
            3,
        ),
    ],
)
def test_valid_command_returns_the_bytes_it_adds(command: Command, added: int) -> None:
    assert check(command) == added


@pytest.mark.parametrize(
    "error",
    [
        BadRequest("no"),
        NotTheLeader("h:1"),
        NotTheLeader(""),
        Full("delete some"),
        OutcomeUnknown("who knows"),
    ],
    ids=repr,
)
def test_error_encoding_round_trips(error: Exception) -> None:
    arrived = decode_failure(Failure.FromString(failure(error).SerializeToString()))
    assert (type(arrived), str(arrived), arrived.args) == (type(error), str(error), error.args)


def test_unrecognized_errors_map_to_outcome_unknown_or_kv_error() -> None:
    assert isinstance(decode_failure(failure(DiskFull("full"))), OutcomeUnknown)
    assert type(decode_failure(Failure(kind="FromTheFuture", detail="d"))) is KvError
