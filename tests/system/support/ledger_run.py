"""Runs producers, consumers and faults against three peers, then checks the recorded history.

``python -m tests.system.support.ledger_run SEED FAULT,FAULT,... DIRECTORY`` performs one run on an isolated
network that supports partitions. See `tests.system.support.network`.
"""

import asyncio
import contextlib
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import grpc
import pymysql

from raftcore.host.context import FIRST_SHARD
from tests.job_failures import find_job_failures
from tests.system.support.ledger import (
    MAX_RUNNING_PER_KEY,
    OCCURRENCE_US,
    RETAINED_STATES,
    Ending,
    Fault,
    Final,
    History,
    Skips,
    Step,
    digest_result,
    now_us,
)
from tests.system.support.ledger_actors import Actors, timestamp_us
from tests.system.support.ledger_checks import Limits, violations
from tests.system.support.network import NetworkCluster
from tests.system.support.peers import FaultyCluster, FaultyPeer, info_of
from tests.tasks.audit import audit
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.cli.cluster.check import DIFFERENT, EQUAL, check
from z4sql.client import AsyncClient, TaskState
from z4sql.model import Task
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.tasks.machine import TaskMachine

MAX_ATTEMPTS = 12
PATIENCE_S = HANG_TIMEOUT_S
LIMITS = Limits(patience_us=int(PATIENCE_S * 1e6))
_SETTLED_S = 0.7
"""The minimum duration of a fault, in seconds."""
_SCHEDULED = "scheduled"
"""The namespace in which the recurring schedule creates its tasks. No consumer reads from it."""
_SKIPPING = "skipping"
"""The namespace of a schedule that skips every occurrence after its first, whose task is never consumed."""

_COUNT = """
    SELECT state, COUNT(*) FROM tasks
    WHERE namespace = 'ledger' AND deliver_at BETWEEN '1970-01-01' AND '9999-12-31' GROUP BY state
"""

FaultInjector = Callable[[FaultyCluster], None]


def kill_leader(cluster: FaultyCluster) -> None:
    """Kill the leader with SIGKILL and wait for a new one. The caller restarts the killed peer."""
    old = cluster.leader()
    old.kill()
    cluster.leader(cluster.others(old))
    time.sleep(_SETTLED_S)


def kill_follower(cluster: FaultyCluster) -> None:
    cluster.others(cluster.leader())[0].kill()
    time.sleep(_SETTLED_S)


def kill_all(cluster: FaultyCluster) -> None:
    for peer in cluster.members:
        peer.kill()


def move_leader(cluster: FaultyCluster) -> None:
    """Stop the leader gracefully, so that it transfers leadership before it exits."""
    cluster.leader().stop()
    time.sleep(_SETTLED_S)


def empty_leader(cluster: FaultyCluster) -> None:
    """Drain the leader so that it is neither leader nor voter, and then undo the change.

    This has the same effect as the commands `z4t voters` and `z4t drain`.
    """
    old = cluster.leader()

    def ask(method: str, request: pb.Placement | pb.DrainMemberRequest) -> None:
        with grpc.insecure_channel(cluster.leader().service_address) as channel:
            channel.unary_unary(f"/z4.Admin/{method}")(request.SerializeToString(), timeout=PATIENCE_S)

    def voters() -> set[str]:
        info = info_of(cluster.leader())
        return {member.id for member in info.members if member.voter} if info else set()

    ask("SetPlacement", pb.Placement(voters=2))
    ask("DrainMember", pb.DrainMemberRequest(member_id=old.name))
    wait_for(lambda: voters() == {peer.name for peer in cluster.others(old)}, "others that vote")
    assert cluster.leader() is not old
    ask("DrainMember", pb.DrainMemberRequest(member_id=old.name, undo=True))
    ask("SetPlacement", pb.Placement())
    wait_for(lambda: len(voters()) == len(cluster.members), "three that vote")


def pause_leader(cluster: FaultyCluster) -> None:
    """Suspend the leader until well after a new election, so that it resumes as a stale leader."""
    old = cluster.leader()
    old.send_signal(signal.SIGSTOP)
    try:
        cluster.leader(cluster.others(old))
        time.sleep(_SETTLED_S)
    finally:
        old.send_signal(signal.SIGCONT)


def pause_briefly(cluster: FaultyCluster) -> None:
    """Suspend the leader for less than the election timeout."""
    old = cluster.leader()
    old.send_signal(signal.SIGSTOP)
    time.sleep(0.4)
    old.send_signal(signal.SIGCONT)


def part_leader(cluster: FaultyCluster) -> None:
    """Temporarily partition the leader from the other peers. Clients can still reach both sides."""
    assert isinstance(cluster, NetworkCluster)
    old = cluster.leader()
    cluster.part(old, cluster.others(old))
    cluster.leader(cluster.others(old))
    time.sleep(2 * _SETTLED_S)
    cluster.heal()


def part_follower(cluster: FaultyCluster) -> None:
    assert isinstance(cluster, NetworkCluster)
    apart = cluster.others(cluster.leader())[0]
    cluster.part(apart, cluster.others(apart))
    time.sleep(2 * _SETTLED_S)
    cluster.heal()


def deafen_leader(cluster: FaultyCluster) -> None:
    """Temporarily drop all traffic from the other peers to the leader, but not the reverse."""
    assert isinstance(cluster, NetworkCluster)
    old = cluster.leader()
    cluster.cut(*((other, old) for other in cluster.others(old)))
    cluster.leader(cluster.others(old))
    time.sleep(2 * _SETTLED_S)
    cluster.heal()


FAULTS: dict[str, FaultInjector] = {
    one.__name__: one
    for one in (kill_leader, kill_follower, kill_all, move_leader, empty_leader, pause_leader, pause_briefly)
}
PARTITIONS: dict[str, FaultInjector] = {
    one.__name__: one for one in (part_leader, part_follower, deafen_leader)
}


async def run(
    cluster: FaultyCluster,
    seed: int,
    faults: Sequence[str],
    calm_s: float = 1.0,
    min_deliveries: int = 60,
    after_fault: Callable[[], None] | None = None,
) -> History:
    """Run the producers and consumers while injecting `faults`, and return the recorded history.

    The faults are injected one at a time, `calm_s` seconds apart. After the last fault, the producers
    continue until at least `min_deliveries` tasks have been delivered in total. The function then stops the
    producers and waits for all tasks to finish. The wait for deliveries and the wait for tasks to finish are
    each limited to `PATIENCE_S` seconds.

    The producers pause while `after_fault` runs, so that the replicas can reach the same applied index.
    """
    addresses = [peer.service_address for peer in cluster.members]
    actors = Actors(addresses, "ledger", MAX_ATTEMPTS, seed)
    history = actors.history
    async with AsyncClient(addresses, rpc_timeout=HANG_TIMEOUT_S) as client:
        await client.namespaces.set(
            "ledger",
            max_attempts=MAX_ATTEMPTS,
            min_backoff=timedelta(0),
            max_backoff=timedelta(milliseconds=300),
            ack_deadline=timedelta(seconds=2),
        )
        await client.namespaces.set("ledger", max_concurrency_per_key=MAX_RUNNING_PER_KEY)
        every = timedelta(microseconds=OCCURRENCE_US)
        schedule = await client.schedules.set(_SCHEDULED, every=every, overlap="all", catch_up="all")
        history.first_occurrence_us = timestamp_us(schedule.next_times[0])
        producing = [actors.produce(f"producer{n}") for n in range(3)] + [actors.cancel("canceler")]
        await _configure_timeouts(client, history)
        producing += map(actors.finish, RETAINED_STATES)
        consuming = [actors.consume(f"consumer{n}") for n in range(4)] + [actors.call("caller")]
        loose = [asyncio.create_task(one) for one in (*producing, *consuming)]
        try:
            for name in faults:
                await asyncio.sleep(calm_s)
                await asyncio.to_thread(_inject_fault, cluster, name, history)
                if after_fault is not None:
                    actors.unpaused.clear()
                    await asyncio.to_thread(after_fault)
                    actors.unpaused.set()
            history.faults_ended_us = now_us()
            await asyncio.sleep(calm_s)
            until_s = time.monotonic() + PATIENCE_S
            while len(history.deliveries) < min_deliveries and time.monotonic() < until_s:
                await asyncio.sleep(0.1)
            actors.producing = False
            await asyncio.wait_for(asyncio.gather(*loose[: len(producing)]), PATIENCE_S)
            steady = [asyncio.create_task(actors.consume(f"steady{n}", steady=True)) for n in range(2)]
            loose += steady
            actors.consuming = False
            await _wait_until_none(client, "ledger", ["scheduled", "leased"])
            for namespace, state in RETAINED_STATES.items():
                deleted_state: TaskState = "dead" if state == "done" else "done"
                await _wait_until_none(client, namespace, [deleted_state])
            actors.finishing = False
            await asyncio.wait_for(asyncio.gather(*loose), PATIENCE_S)
        finally:
            for task in loose:
                task.cancel()
            await asyncio.wait(loose)
    return history


async def _configure_timeouts(client: AsyncClient, history: History) -> None:
    """Set the attempt timeout, and create the namespaces that test retention and skipped occurrences."""
    history.timeout_us = 2_200_000
    await client.namespaces.set("ledger", attempt_timeout=timedelta(microseconds=history.timeout_us))
    short = timedelta(seconds=1)
    long = timedelta(days=1)
    await client.namespaces.set("retains_dead", retention=short, dead_retention=long)
    await client.namespaces.set("retains_done", retention=long, dead_retention=short)
    schedule = await client.schedules.set(
        _SKIPPING, every=timedelta(microseconds=OCCURRENCE_US), overlap="skip"
    )
    history.first_skippable_us = timestamp_us(schedule.next_times[0])


def _inject_fault(cluster: FaultyCluster, name: str, history: History) -> None:
    """Inject the named fault, wait for the cluster to recover, and record the fault in `history`."""
    fault = Fault(name, now_us())
    history.faults.append(fault)
    (FAULTS | PARTITIONS)[name](cluster)
    cluster.revive()
    cluster.leader()
    fault.ended_us = now_us()


async def _wait_until_none(client: AsyncClient, namespace: str, states: Sequence[TaskState]) -> None:
    """Wait up to `PATIENCE_S` until the namespace has no tasks in `states`."""
    until_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < until_s:
        waiting = [task async for task in client.list(namespace, states=states)]
        if not waiting:
            return
        await asyncio.sleep(0.1)


def ending(cluster: FaultyCluster) -> Ending:
    """Collect each peer's final state through gRPC, SQL and its store. This stops all peers."""
    names = [peer.name for peer in cluster.members]
    ended_us = now_us()
    verdict = check(cluster.members[0].service_address, PATIENCE_S)
    # If any peer could not be compared, no hashes are reported.
    if verdict == DIFFERENT:
        hashes = {name: name for name in names}
    elif verdict == EQUAL:
        hashes = dict.fromkeys(names, "equal")
    else:
        hashes = {}
    found = Ending(
        ended_us=ended_us,
        tasks={peer.name: list(_tasks(peer, "ledger")) for peer in cluster.members},
        counts={peer.name: _counts(peer) for peer in cluster.members},
        hashes=hashes,
        audits={},
        occurrences={
            peer.name: [task.due_us for task in _tasks(peer, _SCHEDULED)] for peer in cluster.members
        },
        retained={
            peer.name: [task.task_id for namespace in RETAINED_STATES for task in _tasks(peer, namespace)]
            for peer in cluster.members
        },
        skips={peer.name: _read_skips(peer) for peer in cluster.members},
    )
    for peer in cluster.members:
        peer.send_signal(signal.SIGTERM)
    for peer in cluster.members:
        peer.stop()
        found.audits[peer.name] = _audited(peer)
    return found


def _tasks(peer: FaultyPeer, namespace: str) -> Iterator[Final]:
    with grpc.insecure_channel(peer.service_address) as channel:
        listing = channel.unary_unary("/z4.Collection/ListTasks")
        request = pb.ListTasksRequest(namespace=namespace, page_size=1000, with_payload=True)
        while True:
            page = pb.ListTasksResponse.FromString(
                listing(request.SerializeToString(), timeout=HANG_TIMEOUT_S)
            )
            for task in page.tasks:
                yield _final(Task._from_message(task))
            request.page_token = page.next_page_token
            if not request.page_token:
                return


def _read_skips(peer: FaultyPeer) -> Skips:
    """Return the peer's counters of the schedule that skips occurrences, or zeros if there is none."""
    request = pb.ListSchedulesRequest(namespace=_SKIPPING).SerializeToString()
    with grpc.insecure_channel(peer.service_address) as channel:
        response = channel.unary_unary(Rpc.LIST_SCHEDULES)(request, timeout=HANG_TIMEOUT_S)
    schedule = next(iter(pb.ListSchedulesResponse.FromString(response).schedules), pb.Schedule())
    skipped = sum(count for _, count in schedule.skipped.ListFields())
    return Skips(schedule.last_at.ToMicroseconds(), len(list(_tasks(peer, _SKIPPING))), skipped)


def _final(task: Task) -> Final:
    return Final(
        task_id=task.id,
        request_id=task.request_id,
        payload=task.payload.decode(),
        state=task.state,
        attempts=task.attempts,
        due_us=timestamp_us(task.deliver_at),
        next_attempt_us=None if task.next_attempt_at is None else timestamp_us(task.next_attempt_at),
        steps=[Step(one.kind, timestamp_us(one.at), one.attempt, one.detail) for one in task.events],
        unique_key=task.unique_key,
        progress=task.progress,
        stored_steps={step.name: step.value for step in task.steps},
        result=digest_result(task.result),
    )


def _counts(peer: FaultyPeer) -> dict[str, int]:
    def connected() -> pymysql.Connection[pymysql.cursors.Cursor] | None:
        host = peer.service_address.rpartition(":")[0]
        with contextlib.suppress(pymysql.err.OperationalError):
            return pymysql.connect(host=host, port=peer.ports.sql, user="root", database="z4")
        return None

    counts: Counter[str] = Counter()
    with wait_for(connected, f"SQL of {peer.name}") as connection, connection.cursor() as cursor:
        cursor.execute("SET SESSION z4_consistency = 'linearizable'")
        cursor.execute(_COUNT)
        for state, count in cursor.fetchall():
            counts[str(state)] = int(count)
    return dict(counts)


def _audited(peer: FaultyPeer) -> list[str]:
    """Return the inconsistencies in the task store of a stopped peer."""
    paths = [path for path in (peer.directory / "db").glob(f"state-{FIRST_SHARD}-*") if path.is_dir()]
    if len(paths) != 1:
        return [f"{len(paths)} stores"]
    machine = TaskMachine(paths[0])
    machine.open()
    try:
        return audit(machine.store)
    finally:
        machine.close()


def observe(
    cluster: FaultyCluster,
    seed: int,
    faults: Sequence[str],
    calm_s: float = 1.0,
    min_deliveries: int = 60,
    after_fault: Callable[[], None] | None = None,
) -> tuple[History, Ending]:
    """Run the workload, stop the peers, and return the history and the final state."""
    history = asyncio.run(run(cluster, seed, faults, calm_s, min_deliveries, after_fault))
    found = ending(cluster)
    print(f"seed {seed}: {history.summary()}")
    return history, found


def judge(
    cluster: FaultyCluster,
    seed: int,
    faults: Sequence[str],
    replay: str,
    directory: Path,
    *,
    is_timed: bool = False,
    after_fault: Callable[[], None] | None = None,
) -> History:
    """Run the workload, check its history, and return the history.

    Args:
        is_timed: Whether to also report late events, and effects of an election that no fault explains. Only
            scenarios do so, because both occur on a busy machine.
        after_fault: A check that runs after the cluster has recovered from each fault. See `run`.

    Raises:
        AssertionError: If an invariant is violated or a background job has failed. The message includes the
            violations, the path of the saved history and the `replay` command.
    """
    history, end = observe(cluster, seed, faults, after_fault=after_fault)
    if is_timed:
        found = violations(history, end, LIMITS)
    else:
        disturbed = replace(history, faults=[*history.faults, Fault("unplanned elections", 0, end.ended_us)])
        found = violations(disturbed, end, replace(LIMITS, order_us=LIMITS.patience_us))
    found = [*find_job_failures(cluster.peers), *found]
    if found:
        saved = directory / f"history-{seed}.json"
        history.save(saved, end)
        listed = "\n".join(found[:20])
        raise AssertionError(f"{len(found)} violations:\n{listed}\nthe history: {saved}\nreplay: {replay}")
    return history


def main(actions: list[str]) -> None:
    seed = int(actions[0])
    names = actions[1].split(",")
    directory = Path(actions[2])
    with NetworkCluster(directory) as cluster:
        cluster.heal()
        cluster.form()
        judge(cluster, seed, names, " ".join(["ledger_run", *actions]), directory, is_timed=True)


if __name__ == "__main__":
    main(sys.argv[1:])
