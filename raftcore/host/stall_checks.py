"""Runs the `StallMonitor` for the replicas of a host, and describes its findings."""

import asyncio

import structlog

from raftcore.core.stalls import StallKind, StallMonitor
from raftcore.host.context import HostContext, now
from raftcore.host.loop import HostLoop

log = structlog.get_logger()


class StallChecks:
    """A timer that checks the progress of a host's replicas, and updates `HostContext.stall`."""

    def __init__(self, context: HostContext, loop: HostLoop) -> None:
        self._context = context
        self._loop = loop
        self._monitor = StallMonitor(context.config.core)

    def start(self) -> None:
        """Schedule the next check. The checks end when the host stops."""
        asyncio.get_running_loop().call_later(self._monitor.interval_us / 1e6, self._on_timer)

    def _on_timer(self) -> None:
        if not self._context.is_live:
            return
        try:
            self._check()
        except Exception as error:
            self._context.fail(error)
        self.start()

    def _check(self) -> None:
        context = self._context
        # A replica that waits for a snapshot is not expected to apply entries.
        replicas = [
            runner.replica
            for runner in context.runners.values()
            if not (runner.suspended or runner.is_halted or runner.is_restoring or runner.stopped)
        ]
        for replica in replicas:
            replica.observe(now())
        self._monitor.check([replica.core for replica in replicas])

        previous = context.stall
        context.stall = self._describe()
        if context.stall:
            self._loop.wake()
            if context.stall != previous:
                log.error("progress_stalled", name=context.config.name, reason=context.stall)
        elif previous:
            log.info("progress_resumed", name=context.config.name)

    def _describe(self) -> str:
        stall = self._monitor.stall
        if stall is None:
            return ""

        duration = f"more than {self._context.config.core.stall_timeout_us / 1e6:g} s"
        if stall.kind is StallKind.LOG:
            return f"a write to the log has waited {duration} for the disk"
        return f"a committed entry of shard {stall.shard} has waited {duration} to be applied"
