"""Runs a custom state machine on three hosts, and uses a `Bus` to reach its shard from any of them.

python examples/bus.py
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from raftcore import Host, HostConfig, Index, MemoryTable, TableMachine, state_directory
from raftcore.cluster.bus import Bus

SHARDS = {"votes": 1}
PORTS = (7401, 7402, 7403)


class Votes(TableMachine):
    """A vote counter. A command adds one vote for a name, and a query returns the votes of a name."""

    def command(self, data: bytes) -> bytes:
        count = b"%d" % (int(self.query(data)) + 1)
        self.table.put(b"votes/" + data, count)
        return count

    def query(self, data: bytes) -> bytes:
        return self.table.get(b"votes/" + data) or b"0"

    def save(self) -> None:
        self.table.put(b"applied", b"%d" % self.applied)

    def load(self) -> Index:
        return Index(int(self.table.get(b"applied") or 0))


def create_host(directory: Path, port: int) -> Host:
    address = f"127.0.0.1:{port}"
    config = HostConfig(name=str(port), address=address, listen=address, data_dir=directory / "log")
    return Host(config, lambda shard, node: Votes(MemoryTable(state_directory(directory, shard, node))))


async def main() -> None:
    with TemporaryDirectory() as directory:
        hosts = [create_host(Path(directory, str(port)), port) for port in PORTS]
        buses = [Bus(host, SHARDS) for host in hosts]
        for host in hosts:
            await host.start(bootstrap=host is hosts[0])
        await buses[0].propose("votes", b"ada", timeout_s=10)
        for host in hosts[1:]:
            await hosts[0].add_member(host.config.name, host.config.address, timeout_s=10)
        print("votes after a proposal on a follower:", await buses[1].propose("votes", b"ada", timeout_s=10))
        print("votes read on another follower:", await buses[2].query("votes", b"ada", timeout_s=10))
        await asyncio.gather(*(host.stop() for host in hosts))


asyncio.run(main())
