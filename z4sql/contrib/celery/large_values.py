"""Stores messages and results that exceed z4's size limit as several keys, which are called chunks."""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from z4sql.client.errors import QuotaExceeded
from z4sql.contrib.celery.cluster import Cluster, new_request_id

MAX_BYTES: Final = 1 << 20
"""z4's limit on the size of a payload and of a key's value."""
_REFERENCE: Final = b"\0z4-chunks\0"
_PREFIX: Final = "kombu/chunks/"


def write_chunks(cluster: Cluster, owner: str, value: bytes, ttl_ms: int = 0, lease: str = "") -> str:
    """Store `value` in chunks, and return a name for `read_chunks` that starts with `owner`."""
    name = f"{owner}/{new_request_id()}"
    data = zlib.compress(value, level=1)

    try:
        for start in range(0, len(data), MAX_BYTES):
            # The offset is padded, so that the keys sort in the order of the chunks.
            key = f"{_PREFIX}{name}/{start:012}"
            cluster.set_key(key, data[start : start + MAX_BYTES], ttl_ms, lease)
    except QuotaExceeded:
        delete_chunks(cluster, name)  # They would keep the store full until they expire.
        raise
    return name


def read_chunks(cluster: Cluster, name: str) -> bytes:
    """Return the value that `write_chunks` stored.

    Raises:
        ValueError: A chunk is missing.
    """
    try:
        return zlib.decompress(b"".join(key.value for key in cluster.list_keys(f"{_PREFIX}{name}/")))
    except zlib.error:
        raise ValueError(f"the keys {cluster.prefix}{_PREFIX}{name}/* have expired or were deleted") from None


def delete_chunks(cluster: Cluster, name: str) -> None:
    """Delete the chunks of one value, or of all values of an owner."""
    for key in cluster.list_keys(f"{_PREFIX}{name}/"):
        cluster.delete_key(key.key)


@contextmanager
def pack(cluster: Cluster, key: str, value: bytes, ttl_ms: int = 0, lease: str = "") -> Iterator[bytes]:
    """Yield `value` if it fits into `key`. Otherwise, store it in chunks and yield a reference to them.

    The chunks are deleted if the block finds no space for the reference.
    """
    if len(value) <= MAX_BYTES:
        yield value
        return

    name = write_chunks(cluster, key, value, ttl_ms, lease)
    try:
        yield _REFERENCE + name.encode()
    except QuotaExceeded:
        delete_chunks(cluster, name)
        raise


def unpack(cluster: Cluster, value: bytes) -> bytes:
    """Return the original of a value that `pack` yielded. See `read_chunks` for the errors."""
    if not value.startswith(_REFERENCE):
        return value
    return read_chunks(cluster, value.removeprefix(_REFERENCE).decode())
