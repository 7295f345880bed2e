"""The protocol with which a host pulls the files of a snapshot from another host.

There are three calls. They list the files, stream one file from an offset, and report the outcome. Each chunk
carries a CRC-32. The receiver controls the pace, and can resume at any offset after a broken connection.
Transfers use a dedicated connection, so that Raft messages never wait behind a file.
"""

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Protocol
from zlib import crc32

import grpc

from h2rpc.grpc_client import Channel
from h2rpc.grpc_messages import CallEnded, Metadata
from raftcore.core.errors import BadFrame
from raftcore.core.types import NodeId
from raftcore.transport.base import PeerRejected, Unreachable

CHUNK_BYTES = 256 << 10

_CRC = struct.Struct("<I")


class SnapshotSource(Protocol):
    """The provider of the snapshots that other hosts pull. All methods run on the host's event loop."""

    def manifest(self, id: str, node: NodeId) -> bytes:
        """Return the encoded list of files in the snapshot ``id``, for the replica ``node``.

        Raises:
            PeerRejected: If the snapshot is no longer offered to that replica.
        """
        ...

    def chunks(self, id: str, node: NodeId, path: str, offset: int) -> AsyncIterator[bytes]:
        """Yield the contents of the snapshot's file ``path`` in chunks, starting at byte ``offset``.

        Raises:
            PeerRejected: If the snapshot is no longer offered to the replica ``node``, or has no such file.
        """
        ...

    def pulled(self, id: str, node: NodeId, ok: bool) -> None:
        """Record that the replica ``node`` has received the whole snapshot (``ok``) or abandoned it."""
        ...


class SnapshotService:
    """The server side of the snapshot transfer protocol.

    The ``admit`` callback checks each call, and rejects callers from outside the cluster.
    """

    def __init__(self, admit: Callable[[Any], Any]) -> None:
        self.source: SnapshotSource | None = None
        self._admit = admit

    def handlers(self) -> dict[str, Any]:
        """Return the gRPC method handlers, by method name."""
        return {
            # Use streaming handlers, so that no request is read before the caller is admitted.
            "SnapshotManifest": grpc.stream_unary_rpc_method_handler(self._serve_manifest),
            "SnapshotChunks": grpc.stream_stream_rpc_method_handler(self._serve_chunks),
            "SnapshotPulled": grpc.stream_unary_rpc_method_handler(self._serve_pulled),
        }

    async def _serve_manifest(self, _requests: Any, context: Any) -> bytes:
        source, fields = await self._open(context)
        try:
            return source.manifest(str(fields["id"]), NodeId(int(fields["node"])))
        except PeerRejected as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
            raise

    async def _serve_chunks(self, _requests: Any, context: Any) -> AsyncIterator[bytes]:
        source, fields = await self._open(context, "path", "offset")
        snapshot_id = str(fields["id"])
        node = NodeId(int(fields["node"]))
        chunks = source.chunks(snapshot_id, node, str(fields["path"]), int(fields["offset"]))

        try:
            async for chunk in chunks:
                yield encode_chunk(chunk)
        except PeerRejected as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))

    async def _serve_pulled(self, _requests: Any, context: Any) -> bytes:
        source, fields = await self._open(context, "ok")
        source.pulled(str(fields["id"]), NodeId(int(fields["node"])), bool(fields["ok"]))
        return b"{}"

    async def _open(self, context: Any, *required: str) -> tuple[SnapshotSource, dict[str, Any]]:
        """Admit the caller and read its request, which needs ``id``, ``node`` and the `required` fields."""
        await self._admit(context)
        request = await context.read()
        if self.source is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this peer does not serve snapshots")
        assert self.source is not None

        if request is grpc.aio.EOF:
            request = b""
        try:
            fields = json.loads(request)
            # Check here that the numbers are valid, so that the handlers can convert them without errors.
            int(fields["node"])
            int(fields.get("offset", 0))
            for name in ("id", *required):
                if name not in fields:
                    raise KeyError(name)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError) as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"invalid snapshot request: {error}")
        return self.source, fields


class SnapshotPull:
    """A client that downloads one snapshot from the host at ``address``, over a dedicated connection."""

    def __init__(
        self, address: str, client: Channel, service: str, metadata: Metadata, stall_timeout_s: float
    ) -> None:
        """Create a client that aborts any call that makes no progress for ``stall_timeout_s`` seconds."""
        self._address = address
        self._client = client
        self._service = service
        self._metadata = metadata
        self._stall_timeout_s = stall_timeout_s

    async def manifest(self, id: str, node: NodeId) -> bytes:
        """Fetch the encoded list of files in the snapshot ``id``, on behalf of the replica ``node``.

        Raises:
            Unreachable: If the source does not respond.
            PeerRejected: If the snapshot is no longer offered.
        """
        return await self._request("SnapshotManifest", {"id": id, "node": node})

    async def pulled(self, id: str, node: NodeId, ok: bool) -> None:
        """Report to the source whether the transfer succeeded (``ok``) or was abandoned.

        Raises:
            Unreachable: If the source does not respond.
            PeerRejected: If the source rejects the request.
        """
        await self._request("SnapshotPulled", {"id": id, "node": node, "ok": ok})

    async def chunks(self, id: str, node: NodeId, path: str, offset: int) -> AsyncIterator[bytes]:
        """Yield the contents of the snapshot's file ``path`` in chunks, starting at byte ``offset``.

        Raises:
            Unreachable: If the connection fails or stalls.
            PeerRejected: If the snapshot is no longer offered.
            BadFrame: If a chunk fails its checksum.
        """
        request = json.dumps({"id": id, "node": node, "path": path, "offset": offset}).encode()
        async with self._errors():
            call = await self._client.call(f"/{self._service}/SnapshotChunks", self._metadata)
            try:
                call.write(request, last=True)

                # The timeout covers each read, but not the time that the caller spends on a chunk.
                while True:
                    async with asyncio.timeout(self._stall_timeout_s):
                        chunk = await call.read()
                    if chunk is None:
                        return
                    yield decode_chunk(chunk)
            finally:
                call.cancel()

    async def _request(self, method: str, fields: dict[str, Any]) -> bytes:
        async with self._errors(), asyncio.timeout(self._stall_timeout_s):
            return await self._client.call_unary(
                f"/{self._service}/{method}", json.dumps(fields).encode(), self._metadata
            )

    @asynccontextmanager
    async def _errors(self) -> AsyncIterator[None]:
        """Convert the errors of a call to `PeerRejected` or `Unreachable`."""
        try:
            yield
        except CallEnded as error:
            if error.code is grpc.StatusCode.FAILED_PRECONDITION:
                raise PeerRejected(f"{self._address}: {error.details}") from error
            raise Unreachable(f"{self._address}: {error.code.name}") from error
        except TimeoutError as error:
            raise Unreachable(
                f"the snapshot transfer from {self._address} made no progress for {self._stall_timeout_s} s"
            ) from error
        except OSError as error:
            raise Unreachable(f"{self._address}: {error}") from error


def encode_chunk(data: bytes) -> bytes:
    """Return ``data`` prefixed with its little-endian CRC-32."""
    return _CRC.pack(crc32(data)) + data


def decode_chunk(chunk: bytes) -> bytes:
    """Verify a chunk from `encode_chunk` and return its data.

    Raises:
        BadFrame: If the checksum does not match.
    """
    data = chunk[_CRC.size :]
    checksum = chunk[: _CRC.size]
    if checksum != _CRC.pack(crc32(data)):
        raise BadFrame("checksum mismatch in snapshot chunk")
    return data
