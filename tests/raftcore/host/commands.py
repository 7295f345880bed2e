"""Proposes commands to a host inside the test process."""

import asyncio
import json

from raftcore.host.host import Host
from tests.waiting import HANG_TIMEOUT_S


async def command(host: Host, *words) -> object:
    future = asyncio.get_running_loop().create_future()
    host.propose(json.dumps(words).encode(), future.set_result)
    outcome = await asyncio.wait_for(future, HANG_TIMEOUT_S)
    if isinstance(outcome, Exception):
        raise outcome
    return json.loads(outcome)
