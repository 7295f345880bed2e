"""Serves a key-value store on one host inside the test process."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.node import KvNode
from raftcore.kv.shard import KvShard
from tests.raftcore.host.led_host import config_of, led


@asynccontextmanager
async def serving(directory: Path, **settings: int) -> AsyncIterator[KvShard]:
    node = KvNode(config_of(directory), in_memory=True, **settings)
    await node.start(bootstrap=True)
    try:
        await led(node.host)
        yield node.store
    finally:
        await node.stop()


def command(**operation: object) -> pb.Command:
    request_id = random.randbytes(16) if "lease" not in operation else b""
    return pb.Command(request_id=request_id, **operation)
