"""A beanstalkd server that calls fsync after every write, for comparison."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.ports import connect_when_listening
from z4sql.testing.ports import free_ports


class BeanstalkdQueue:
    """One server and one connection, on which the commands of a batch are pipelined.

    Attributes:
        pids: The process ID of the server, by name.
    """

    def __init__(self, directory: Path) -> None:
        (port,) = free_ports(1)
        command = ["beanstalkd", "-l", "127.0.0.1", "-p", str(port), "-b", str(directory), "-f", "0"]
        self._process = subprocess.Popen(command)
        self.pids = {"server": self._process.pid}
        self._socket = connect_when_listening(port)
        self._reader = self._socket.makefile("rb")

    def close(self) -> None:
        self._socket.close()
        self._process.kill()
        self._process.wait()

    def create(self, tasks: Sequence[tuple[float, bytes]]) -> None:
        """Add a batch of tasks that are already due, each given as its due time and its body."""
        self._socket.sendall(b"".join(b"put 0 0 300 %d\r\n%s\r\n" % (len(body), body) for _, body in tasks))
        for _ in tasks:
            assert self._reader.readline().startswith(b"INSERTED")

    def consume(self, count: int) -> None:
        """Reserve `count` jobs, and delete them."""
        self._socket.sendall(b"reserve\r\n" * count)
        job_ids = []
        for _ in range(count):
            _, job_id, length = self._reader.readline().split()
            self._reader.read(int(length) + 2)
            job_ids.append(job_id)
        self._socket.sendall(b"".join(b"delete %s\r\n" % job_id for job_id in job_ids))
        for _ in job_ids:
            assert self._reader.readline() == b"DELETED\r\n"
