"""Leases due tasks in the log entry that creates them, which saves one commit before a handler starts.

The leader proposes an ordinary lease command directly after the create command. The tasks have no IDs yet, so
the lease refers to them by their positions (``has_new_tasks`` in ``command.proto``). The state machine checks
it like any other lease. If it leases nothing, the tasks that were created are delivered in the usual way.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final

from raftcore import RaftError
from z4sql.server.delivery.context import Applied, DeliveryContext
from z4sql.server.delivery.queues.collection import DueQueues
from z4sql.server.delivery.queues.due_queue import MAX_TASKS_PER_BATCH
from z4sql.server.delivery.queues.levels import build_due
from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import LANE, SEQUENCE, namespace_of_new_task
from z4sql.tasks.formats.record import (
    FLAG_AWAITS_BATCH,
    FLAGS_AT,
    decode_scheduling_key,
    lane_of,
    priority_of,
)
from z4sql.tasks.ordering.due import Due
from z4sql.tasks.ordering.lanes import Lane

_MAX_COMMAND_BYTES: Final = 512 << 10
"""The size above which a create command may fill a log entry, so that a lease would be in the next one."""
_ANY_NAMESPACE: Final = b""
"""The key in `NewTaskLeases._unleased` of the creates that were not decoded, whose namespaces are unknown."""


class NewTaskLeases:
    """Proposes create commands, and leases their tasks to the consumers that are waiting."""

    def __init__(self, context: DeliveryContext, queues: DueQueues) -> None:
        self._context = context
        self._queues = queues
        self._unleased: Counter[bytes] = Counter()
        """The number of creates in flight whose tasks a later create must not overtake, by key prefix."""

    def propose(self, data: bytes, done: Applied, *, has_credit: bool = True) -> None:
        """Propose the create command ``data``. ``has_credit`` is False if no consumer can accept a task.

        Raises:
            NotAccepted: If the log rejects the command.
        """
        # The lease must follow the create in the log, so this is known only after the create is proposed.
        unleased: Collection[bytes] = ()

        def applied(result: bytes | RaftError) -> None:
            for ns_prefix in unleased:
                self._unleased[ns_prefix] -= 1
                if not self._unleased[ns_prefix]:
                    del self._unleased[ns_prefix]
            done(result)

        self._context.log.propose(data, applied)

        # The log has accepted the create, so a failure from here on must not reach the caller.
        try:
            unleased = self._lease(data) if has_credit else (_ANY_NAMESPACE,)
        except Exception as error:
            self._context.failed(error)

        for ns_prefix in unleased:
            self._unleased[ns_prefix] += 1

    def _lease(self, data: bytes) -> Collection[bytes]:
        """Lease the tasks of a create command, and return the namespaces in which some tasks may remain."""
        create = pb.Command.FromString(data).create_tasks
        task_keys = create.task_keys[:]
        is_too_large = len(task_keys) > MAX_TASKS_PER_BATCH or len(data) > _MAX_COMMAND_BYTES
        if is_too_large or _ANY_NAMESPACE in self._unleased:
            return {namespace_of_new_task(task_key) for task_key in task_keys}

        positions_by_namespace: defaultdict[bytes, list[int]] = defaultdict(list)
        for position, task_key in enumerate(task_keys):
            positions_by_namespace[namespace_of_new_task(task_key)].append(position)

        unleased = []
        for ns_prefix, positions in positions_by_namespace.items():
            is_leased = self._offer(ns_prefix, create, positions)
            if not is_leased:
                unleased.append(ns_prefix)
        return unleased

    def _offer(self, ns_prefix: bytes, create: pb.CreateTasks, positions: Sequence[int]) -> bool:
        """Lease the new tasks of one namespace if possible.

        Return True if all of them are being leased and none has a lane, so no later task can overtake them.
        """
        queue = self._queues.find_queue(ns_prefix)
        if queue is None or ns_prefix in self._unleased or not queue.has_credit():
            return False

        monotonic_us = self._context.builder.stamp_us()
        now = ClusterMoment(monotonic_us, self._context.to_wall_us(monotonic_us))

        # These tuples sort in the order of delivery: highest priority first, then earliest due time.
        ready: list[tuple[int, int, Due]] = []
        has_lanes = False
        for position in positions:
            record = create.records[position]
            task_key = create.task_keys[position] + SEQUENCE.pack(position)
            due = build_due(task_key, record, b"", now)

            scheduling_key = decode_scheduling_key(record)
            lane_name = lane_of(scheduling_key)
            if lane_name:
                has_lanes = True

            if due.due_us > monotonic_us or record[FLAGS_AT] & FLAG_AWAITS_BATCH:
                continue

            if lane_name:
                lane = Lane(ns_prefix, lane_name, self._context.store.get(LANE + ns_prefix + lane_name))
                if lane.heads:
                    continue  # Earlier tasks wait for this group or limit key.
            ready.append((-priority_of(scheduling_key), due.due_us, due))

        if not ready:
            return False

        ready.sort()
        is_leased = queue.lease_new([due for _, _, due in ready], now)
        return is_leased and len(ready) == len(positions) and not has_lanes
