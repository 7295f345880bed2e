"""Tests that a leader's memory does not grow with the number of namespaces that it has ever served."""

import asyncio

from tests.server.delivery.world import DeliveryWorld, Listener, run
from z4sql.server.delivery.maintenance.due_counter import DueCounter
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask, task_key_range
from z4sql.tasks.formats.record import State
from z4sql.tasks.transitions.changes import RangeChange, RangeKind


async def delete_namespace(world, name):
    purge = RangeChange(*task_key_range(name, 0, MAX_DELIVER_AT_US), RangeKind.PURGE, frozenset(State), 1_000)
    await world.execute_command(world.commands.change_tasks(purge))
    await world.execute_command(world.builder.delete_namespace(name))


def test_counter_evicts_the_backlogs_of_deleted_namespaces(tmp_path):
    async def scenario():
        world = DeliveryWorld(tmp_path, 0)
        counter = DueCounter(world)
        for name in ("kept", *(f"gone{number}" for number in range(20))):
            await world.create([NewTask(name)] * 70)
            assert counter.estimate(name, world.monotonic_us())[0] == 70
            if name != "kept":
                await delete_namespace(world, name)

        assert set(counter._backlogs) == {"kept", "gone19"}
        world.machine.close()

    run(scenario())


def test_consumer_of_a_pattern_leaves_no_state_for_deleted_namespaces(tmp_path, monkeypatch):
    monkeypatch.setattr("z4sql.server.delivery.queues.due_queue._MAX_SERVED_COUNTS", 5, raising=False)

    async def scenario():
        world = DeliveryWorld(tmp_path, 0)
        consumer = world.dispatcher.register(["gone*"], "worker", credit=100, listener=Listener())
        for number in range(20):
            name = f"gone{number}"
            await world.create([NewTask(name, deliver_at_us=world.wall_us() + 50_000)])
            await asyncio.sleep(0.2)
            (delivery,) = consumer.take(10, 1 << 20)
            consumer.acknowledge([delivery.token], lambda *_: None)
            await asyncio.sleep(0.05)
            await delete_namespace(world, name)

        assert len(consumer.served) <= 6
        assert "gone" not in repr(vars(world.dispatcher._leadership.context.due))
        world.machine.close()

    run(scenario())
