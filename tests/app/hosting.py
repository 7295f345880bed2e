"""Runs the worker commands for the applications in ``hosted``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.client import Task
from z4sql.testing import TestCluster

HOSTED = Path(__file__).with_name("hosted")
COMMAND = ("-m", "z4sql.app")


class Host:
    """A worker process in a directory of its own, under an application name of its own."""

    def __init__(self, cluster: TestCluster, directory: Path) -> None:
        self.client = cluster.client
        self.directory = directory
        self.name = uuid.uuid4().hex
        self.environment = os.environ | {
            "Z4_ENDPOINT": cluster.address,
            "APP_NAME": self.name,
            "PYTHONPATH": str(HOSTED),
            "TEST_PID": str(os.getpid()),
        }

    @contextmanager
    def run(self, *arguments: str, stdout: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
        with (
            (self.directory / "log").open("w") as log,
            subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.directory,
                env=self.environment,
                stdout=stdout,
                stderr=log,
            ) as self.process,
        ):
            try:
                yield self.process
            finally:
                self.process.kill()
                print(self.read_log())

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(HANG_TIMEOUT_S)

    def wait_for_error(self) -> str:
        """Wait until the worker has failed, and return its last message."""
        assert self.process.wait(HANG_TIMEOUT_S) == 1
        return self.read_log().rpartition("z4-worker: ")[2]

    def read_log(self) -> str:
        return (self.directory / "log").read_text()

    def wait_for_log(self, text: str) -> None:
        wait_for(lambda: text in self.read_log(), description=text)

    def read_stages(self) -> dict[int, list[str]]:
        """Return the stages that each process of ``staged`` has recorded."""
        stages, path = defaultdict(list), self.directory / "stages"
        for line in path.read_text().splitlines() if path.exists() else ():
            stages[int(line.split()[0])].append(line.split()[1])
        return stages

    def count_stage(self, stage: str) -> int:
        return sum(stages.count(stage) for stages in self.read_stages().values())

    def enqueue(self, function: str, path: str = "", /, **arguments: object) -> tuple[str, str]:
        namespace, payload = f"{self.name}.{function}", json.dumps(arguments).encode()
        return namespace, self.client.create(
            namespace, payload=payload, metadata={"task": path} if path else {}
        )

    def wait(self, task: tuple[str, str]) -> Any:
        return json.loads(self.client.wait(*task, timeout=HANG_TIMEOUT_S) or "null")

    def call(self, function: str, /, **arguments: object) -> Any:
        return self.wait(self.enqueue(function, **arguments))

    def get(self, task: tuple[str, str]) -> Task:
        return self.client.get(*task, linearizable=True)
