"""A minimal durable queue on Redis, for comparison.

Due times are in a sorted set and bodies in a hash. A script leases a batch by moving it to a second sorted
set, and a transaction acknowledges it. Every server uses ``appendfsync always``. With replicas, each write
also waits until one replica has received it, which makes a majority of three.
"""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.ports import connect_when_listening
from z4sql.testing.ports import free_ports

_LEASE_SCRIPT = b"""
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
local leased = {}
for _, id in ipairs(due) do
  redis.call('ZREM', KEYS[1], id)
  redis.call('ZADD', KEYS[2], ARGV[3], id)
  leased[#leased + 1] = id
  leased[#leased + 1] = redis.call('HGET', KEYS[3], id)
end
return leased
"""


class RedisQueue:
    """A Redis primary with its replicas, and one pipelined connection to the primary.

    Attributes:
        pids: The process IDs of the servers, by name.
    """

    def __init__(self, directory: Path, replicas: int) -> None:
        self._replicas = replicas
        self._next_id = 0
        self._processes = []
        ports = free_ports(1 + replicas)
        for port in ports:
            (directory / str(port)).mkdir()
            command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
            command += ["--dir", str(directory / str(port)), "--appendonly", "yes", "--appendfsync", "always"]
            command += ["--repl-diskless-sync-delay", "0"]
            if port != ports[0]:
                command += ["--replicaof", "127.0.0.1", str(ports[0])]
            self._processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        names = ("primary", "replica1", "replica2")
        self.pids = {name: process.pid for name, process in zip(names, self._processes, strict=False)}
        self._socket: socket.socket = connect_when_listening(ports[0])
        self._reader = self._socket.makefile("rb")
        self._execute((b"SET", b"ready", b"1"), (b"WAIT", b"%d" % replicas, b"30000"))

    def close(self) -> None:
        self._socket.close()
        for process in self._processes:
            process.kill()
            process.wait()

    def create(self, tasks: Sequence[tuple[float, bytes]]) -> None:
        """Add a batch of tasks, each given as its due time in seconds since the epoch and its body."""
        scores, bodies = [], []
        for number, (due_s, body) in enumerate(tasks, self._next_id):
            scores += (b"%f" % due_s, b"%d" % number)
            bodies += (b"%d" % number, body)
        self._next_id += len(tasks)
        self._execute((b"MULTI",), (b"ZADD", b"due", *scores), (b"HSET", b"body", *bodies), (b"EXEC",))

    def consume(self, count: int) -> None:
        """Lease `count` due tasks, and acknowledge them."""
        now_s = time.time()
        arguments = (b"%f" % now_s, b"%d" % count, b"%f" % (now_s + 300))
        ids = self._execute((b"EVAL", _LEASE_SCRIPT, b"3", b"due", b"leased", b"body", *arguments))[0][::2]
        assert len(ids) == count
        self._execute((b"MULTI",), (b"ZREM", b"leased", *ids), (b"HDEL", b"body", *ids), (b"EXEC",))

    def _execute(self, *commands: tuple[bytes, ...]) -> list[Any]:
        if self._replicas:
            commands += ((b"WAIT", b"1", b"0"),)
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%s\r\n" % (len(word), word) for word in command]
        self._socket.sendall(b"".join(parts))
        return [self._read_reply() for _ in commands]

    def _read_reply(self) -> Any:
        line = self._reader.readline()
        kind, rest = line[:1], line[1:-2]
        if kind in (b"-", b""):
            raise RuntimeError(f"Redis failed: {rest.decode() or 'connection closed'}")
        if kind == b"*":
            return [self._read_reply() for _ in range(int(rest))]
        if kind == b"$":
            return None if rest == b"-1" else self._reader.read(int(rest) + 2)[:-2]
        return rest
