"""Assertions on the `reason` and `field` of an API error, which stay the same if its message is reworded."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest

from z4sql.server.rpc.errors import CallError


def read_cause(error: Any) -> tuple[str, str]:
    """Return the reason and the field of a `Z4Error`, a `CallError` or a `grpc.RpcError`."""
    if isinstance(error, grpc.RpcError):
        error = CallError.from_rpc_error(error)
    return error.reason, error.field


@contextmanager
def raises_api_error(
    kind: type[Exception], reason: str, field: str = "", *, match: str | None = None
) -> Iterator[pytest.ExceptionInfo[Any]]:
    """Assert that the block raises an error of type `kind` with exactly this `reason` and `field`.

    Use `match` only if the message contains something that the reason and the field do not, such as a limit
    or a remedy.
    """
    with pytest.raises(kind, match=match) as raised:
        yield raised
    cause = read_cause(raised.value)
    assert cause == (reason, field), f"expected {(reason, field)}, got {cause}: {raised.value}"
