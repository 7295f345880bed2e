"""Tests that acks and other lease outcomes are not lost when the log temporarily rejects commands."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore.core.errors import Busy, NotAccepted, NotLeader, RaftError, TransferInProgress
from tests.server.delivery.world import RecordingObserver
from z4sql.server.delivery.batching import BatchGate
from z4sql.server.delivery.leases.settlements import COST_PER_COMMAND, SettlementBatcher
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.commands.builder import CommandBuilder
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.transitions.settlement import SettleKind, Settlement, SettleOutcome
from z4sql.versions import NEWEST


@pytest.mark.parametrize("at_once", [(True, True), (False, False), (True, False)])
@pytest.mark.parametrize("rejection", [Busy(), TransferInProgress(), NotLeader()])
def test_rejected_settlement_command_is_retried(rejection: NotAccepted, at_once: tuple[bool, bool]) -> None:
    """A command that records lease outcomes, such as acks, is proposed again if the log rejects it.

    Retrying is useful even if the peer was giving up its leadership, because the transfer can fail. If the
    peer really loses the leadership, the component that retries is stopped.
    """

    async def settle() -> None:
        loop = asyncio.get_running_loop()
        rejections = [rejection, rejection]
        responded: list[int] = []

        def propose(command: bytes, done: Callable[[bytes | RaftError], None]) -> None:
            if rejections:
                if at_once[len(rejections) - 1]:
                    raise rejections.pop()
                loop.call_soon(done, rejections.pop())
                return
            loop.call_soon(done, bytes(len(pb.Command.FromString(command).settle.task_keys)))

        def done(item: Settlement, outcome: SettleOutcome) -> None:
            assert outcome is SettleOutcome.DONE
            responded.append(item.token)

        context: Any = SimpleNamespace(
            propose=propose,
            commands=LifecycleCommands(CommandBuilder(lambda: 1, lambda: 0, lambda: NEWEST)),
            observer=RecordingObserver(),
            gate=BatchGate(),
        )
        context.gate.on_proposed()  # The batcher then flushes only once for all items.
        batcher = SettlementBatcher(context)
        for token in range(2 * COST_PER_COMMAND):
            batcher.add(Settlement(b"\x01n" + bytes(16), token, SettleKind.ACK), done)
        async with asyncio.timeout(20):
            await batcher.drained()
        assert responded == list(range(2 * COST_PER_COMMAND))

    asyncio.run(settle())
