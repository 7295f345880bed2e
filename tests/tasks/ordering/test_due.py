"""Tests that the different ways of reading the due-time index agree."""

from contextlib import closing
from pathlib import Path

from tests.tasks.task_log import TaskLog, opened
from z4sql.tasks.commands.lifecycle import LifecycleCommands
from z4sql.tasks.formats.model import NewTask, id_key
from z4sql.tasks.ordering.due import Due, DueReader
from z4sql.tasks.ordering.waits import NEVER
from z4sql.tasks.transitions.leasing import lease_outcome
from z4sql.tasks.transitions.settlement import SettleKind, Settlement

MINUTE_US = 60_000_000


def test_grouped_task_is_not_counted_as_due_during_its_backoff(tmp_path: Path) -> None:
    log = TaskLog()
    commands = LifecycleCommands(log.builder)
    with closing(opened(tmp_path / "state")) as machine:
        (task_id,) = log.create(machine, [NewTask("n", group="g")]).ids
        task_key = id_key("n", task_id)
        lease = commands.lease(
            "worker", log.monotonic_us + MINUTE_US, [Due(task_key, log.monotonic_us, 0, None)]
        )
        (token,) = lease_outcome(log.execute_command(machine, lease))
        retry_us = log.monotonic_us + MINUTE_US
        log.execute_command(
            machine, commands.settle([Settlement(task_key, token, SettleKind.NACK, retry_us)])
        )

        reader = DueReader(machine.store)
        for until_us, expected in ((retry_us - 1, 0), (retry_us, 1)):
            tasks, waits, _ = reader.examine_due(b"n", until_us, 10)
            assert (tasks, waits.due_us) == (expected, retry_us if expected else NEVER)


def test_expiry_of_a_blocked_task_is_not_a_due_time(tmp_path: Path) -> None:
    log = TaskLog()
    with closing(opened(tmp_path / "state")) as machine:
        first_us = log.wall_us + 2 * MINUTE_US
        member = NewTask("n", batch="b", deliver_at_us=first_us)
        callback = NewTask("n", after_batch="b", expire_at_us=log.wall_us + MINUTE_US)
        log.create(machine, [member, callback])

        reader = DueReader(machine.store)
        assert reader.find_first_us(b"n", NEVER) == first_us - log.offset_us
        assert reader.first_waiting_by_namespace() == {b"n": first_us - log.offset_us}
