"""Three etcd servers on loopback, which the write benchmarks compare with.

The requests are encoded by hand, because only a few fields of etcd's ``rpc.proto`` are needed.
"""

import asyncio
import shutil
import subprocess
from pathlib import Path
from typing import Self

import grpc

from benchmarks.support.releases import RIVALS
from z4sql.testing.ports import free_ports

PUT = "/etcdserverpb.KV/Put"
TRANSACTION = "/etcdserverpb.KV/Txn"
STATUS = "/etcdserverpb.Maintenance/Status"
PROGRAM = shutil.which("etcd") or str(RIVALS / "bin" / "etcd")


def is_installed() -> bool:
    return Path(PROGRAM).exists()


class EtcdCluster:
    """A running cluster with etcd's default durability. Leaving the context kills its servers."""

    def __init__(self, directory: Path) -> None:
        ports = free_ports(6)
        self.endpoints = [f"127.0.0.1:{port}" for port in ports[:3]]
        peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
        initial = ",".join(f"e{n}={peer}" for n, peer in enumerate(peers))
        self._commands = [
            [PROGRAM, "--name", f"e{n}", "--data-dir", str(directory / f"e{n}")]
            + ["--listen-client-urls", f"http://{endpoint}", "--advertise-client-urls", f"http://{endpoint}"]
            + ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            + ["--initial-cluster", initial, "--initial-cluster-state", "new", "--log-level", "error"]
            + ["--max-txn-ops", "500", "--quota-backend-bytes", str(8 << 30)]
            for n, (endpoint, peer) in enumerate(zip(self.endpoints, peers, strict=True))
        ]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        for number in range(3):
            self.start(number)

    def start(self, number: int) -> None:
        self._processes[number] = subprocess.Popen(
            self._commands[number], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def kill(self, number: int) -> None:
        self._processes[number].kill()
        self._processes[number].wait(10)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for number in self._processes:
            self.kill(number)

    def name_processes(self, leader: int) -> dict[str, int]:
        """Return the process IDs by role, given the index of the leader."""
        roles = enumerate(("leader", "follower1", "follower2"), leader)
        return {role: self._processes[number % 3].pid for number, role in roles}

    async def find_leader(self) -> int:
        """Return the index of the server that reports itself as the leader."""
        async with asyncio.timeout(30):
            while True:
                for number, endpoint in enumerate(self.endpoints):
                    async with grpc.aio.insecure_channel(endpoint) as channel:
                        try:
                            response = await channel.unary_unary(STATUS)(b"", timeout=0.5)
                        except grpc.aio.AioRpcError:
                            continue
                    fields = _decode_fields(response)
                    header = _decode_fields(fields[1]) if isinstance(fields.get(1), bytes) else {}
                    if fields.get(4) and fields.get(4) == header.get(2):
                        return number
                await asyncio.sleep(0.05)


def encode_put(key: bytes, value: bytes) -> bytes:
    """Return a serialized PutRequest."""
    return _encode_field(1, key) + _encode_field(2, value)


def encode_transaction(puts: list[bytes]) -> bytes:
    """Return a serialized TxnRequest that executes the serialized PutRequests."""
    return b"".join(_encode_field(2, _encode_field(2, put)) for put in puts)


def _encode_field(number: int, data: bytes) -> bytes:
    length, out = len(data), bytearray([number << 3 | 2])
    while length > 127:
        out.append(length & 127 | 128)
        length >>= 7
    out.append(length)
    return bytes(out) + data


def _decode_fields(data: bytes) -> dict[int, int | bytes]:
    """Return the last value of each field of a serialized message, by field number."""
    fields: dict[int, int | bytes] = {}
    at = 0

    def read_varint() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = data[at]
            at += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while at < len(data):
        tag = read_varint()
        if tag & 7 == 0:
            fields[tag >> 3] = read_varint()
        else:
            assert tag & 7 == 2, "unsupported wire type"
            length = read_varint()
            fields[tag >> 3] = data[at : at + length]
            at += length
    return fields
