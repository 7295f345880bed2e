"""Tests for pulling snapshot files over loopback: offsets, corruption, access checks and timeouts."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftcore.core.errors import BadFrame
from raftcore.core.types import NodeId
from raftcore.transport import snapshot_stream
from raftcore.transport.base import PeerRejected, Unreachable
from tests.raftcore.transport.endpoints import append, heartbeat, station
from tests.waiting import until

CONTENT = bytes(range(256)) * 8_000
NODE = NodeId(7)


class FakeSnapshotSource:
    """A fake source that serves one snapshot, "a", which consists of one file, "f".

    A test can pause the transfer by clearing the ``gate`` event.
    """

    def __init__(self) -> None:
        self.ended: list[tuple[str, int, bool]] = []
        self.gate = asyncio.Event()
        self.gate.set()

    def manifest(self, id: str, node: NodeId) -> bytes:
        if id != "a":
            raise PeerRejected(f"snapshot {id} is gone")
        return b"what it is"

    async def chunks(self, id: str, node: NodeId, path: str, offset: int) -> AsyncIterator[bytes]:
        self.manifest(id, node)
        if path != "f":
            raise PeerRejected(f"no {path}")
        for at in range(offset, len(CONTENT), 100_000):
            await self.gate.wait()
            yield CONTENT[at : at + 100_000]

    def pulled(self, id: str, node: NodeId, ok: bool) -> None:
        self.ended.append((id, node, ok))


async def test_file_can_be_pulled_from_any_offset() -> None:
    async with station("c", "a") as (source, _, address), station("c", "b") as (puller, _, _):
        offered = FakeSnapshotSource()
        source.serve_snapshots(offered)
        async with puller.pull(address) as pull:
            assert await pull.manifest("a", NODE) == b"what it is"
            for offset in (0, 1, 777_777, len(CONTENT) - 1, len(CONTENT)):
                got = b"".join([data async for data in pull.chunks("a", NODE, "f", offset)])
                assert got == CONTENT[offset:]
            await pull.pulled("a", NODE, ok=True)
        assert offered.ended == [("a", 7, True)]


async def test_pull_is_rejected_for_unknown_files_and_other_clusters() -> None:
    async with station("c", "a") as (source, _, address), station("other", "b") as (outsider, _, _):
        source.serve_snapshots(FakeSnapshotSource())
        async with outsider.pull(address) as pull:
            with pytest.raises(PeerRejected, match="cluster"):
                await pull.manifest("a", NODE)
            with pytest.raises(PeerRejected, match="cluster"):
                async for _ in pull.chunks("a", NODE, "f", 0):
                    pass
        async with station("c", "b") as (puller, _, _), puller.pull(address) as pull:
            with pytest.raises(PeerRejected, match="gone"):
                await pull.manifest("b", NODE)
            with pytest.raises(PeerRejected, match="no g"):
                async for _ in pull.chunks("a", NODE, "g", 0):
                    pass


async def test_pull_fails_when_the_source_stalls_or_stops() -> None:
    async with station("c", "b", stall_timeout_s=0.3) as (puller, _, _):
        async with station("c", "a") as (source, _, address):
            offered = FakeSnapshotSource()
            source.serve_snapshots(offered)
            offered.gate.clear()
            async with puller.pull(address) as pull:
                with pytest.raises(Unreachable):
                    async for _ in pull.chunks("a", NODE, "f", 0):
                        pass
        async with puller.pull(address) as pull:
            with pytest.raises(Unreachable):
                await pull.manifest("a", NODE)


async def test_corrupt_chunk_fails_the_pull(monkeypatch: pytest.MonkeyPatch) -> None:
    encode = snapshot_stream.encode_chunk
    monkeypatch.setattr(snapshot_stream, "encode_chunk", lambda data: encode(data)[:-1] + b"?")
    async with station("c", "a") as (source, _, address), station("c", "b") as (puller, _, _):
        source.serve_snapshots(FakeSnapshotSource())
        async with puller.pull(address) as pull:
            with pytest.raises(BadFrame):
                async for _ in pull.chunks("a", NODE, "f", 0):
                    pass


async def test_unread_snapshot_stream_does_not_block_raft_messages() -> None:
    async with station("c", "a") as (source, _, address), station("c", "b") as (puller, receiver, back):
        source.serve_snapshots(FakeSnapshotSource())
        async with puller.pull(address) as pull:
            chunks = pull.chunks("a", NODE, "f", 0)
            await anext(chunks)
            source.send(back, heartbeat(5))
            source.send(back, append(1))
            source.flush()
            await until(lambda: len(receiver.received) == 2)
            await chunks.aclose()
