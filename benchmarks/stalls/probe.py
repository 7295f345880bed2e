"""Runs a peer, and writes the CPU time of each slow event loop iteration to the file in its first argument.

With ``--profile``, each line also names the functions that the iteration spent its time in.
With ``--clock``, the peer uses the adjustable clock next to its directory.
"""

import asyncio
import gc
import signal
import sys
import time
from collections import Counter
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any, TextIO
from unittest.mock import patch

import uvloop

from raftcore import HostClocks
from z4sql.cli.z4 import main
from z4sql.server import main as server
from z4sql.testing.clock import Clock


class Probe:
    """A sampling profiler that starts again in every iteration."""

    def __init__(self) -> None:
        self._spent_ms: Counter[str] = Counter()
        self._sampled_ms = 0

    def on_signal(self, _: int, frame: FrameType | None) -> None:
        self._record(*(one.f_code.co_qualname for one, _ in walk_stack(frame)))

    def on_collection(self, phase: str, _: object) -> None:
        is_done = phase == "stop"
        signal.setitimer(signal.ITIMER_PROF, 0.004 * is_done, 0.004)
        if is_done:
            self._record("garbage collection")

    def _record(self, *names: str) -> None:
        before_ms, self._sampled_ms = self._sampled_ms, time.thread_time_ns() // 1_000_000
        self._spent_ms.update(dict.fromkeys(names, self._sampled_ms - before_ms))

    async def watch(self, serving: Awaitable[Any], output: TextIO) -> Any:
        outer = {frame.f_code.co_qualname for frame, _ in walk_stack(sys._getframe())}
        peer = asyncio.ensure_future(serving)
        while not peer.done():
            self._sampled_ms = start_ms = time.thread_time_ns() // 1_000_000
            await asyncio.sleep(0.001)
            spent_ms, self._spent_ms = self._spent_ms, Counter()
            if (elapsed_ms := time.thread_time_ns() // 1_000_000 - start_ms) > 5:
                top = [f"{name} {ms}" for name, ms in spent_ms.most_common() if name not in outer]
                print(elapsed_ms, ", ".join(top[:20]), file=output, flush=True)
        return peer.result()


if __name__ == "__main__":
    probe, run = Probe(), uvloop.run
    if "--profile" in sys.argv:
        signal.signal(signal.SIGPROF, probe.on_signal)
        gc.callbacks.append(probe.on_collection)
        gc.collect()
    if "--clock" in sys.argv:
        now_us = Clock(Path(sys.argv[1]).parents[1] / "clock").now_us
        patch.object(server, "run", partial(server.run, clocks=HostClocks(now_us, now_us))).start()
    with Path(sys.argv[1]).open("a") as file, patch("uvloop.run", lambda peer: run(probe.watch(peer, file))):
        sys.exit(main(["server"]))
