"""Runs the loads of single tasks against one real peer, and checks that they count what the peer stores."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest

from benchmarks.apps.deployment import (
    Application,
    BulkEnqueues,
    DefaultDrain,
    Load,
    ProcessFailed,
    Servers,
    SingleEnqueues,
    TaskRepeated,
)
from benchmarks.support.blocking_load import GrpcCaller, HttpCaller, run_blocking_load
from benchmarks.support.cluster import BenchmarkCluster, start_cluster
from benchmarks.support.http2 import CallFailed
from benchmarks.support.workload import UNIQUE_ID, build_tasks, repeat_with_fresh_ids
from z4sql.client import Client
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

pytestmark = [
    pytest.mark.system,
    pytest.mark.expensive,
    pytest.mark.real_follower_delay,
    pytest.mark.real_timers("election"),
]


@pytest.fixture(scope="module")
def cluster() -> Iterator[BenchmarkCluster]:
    with start_cluster(size=1) as running:
        yield running


def test_dashboard_queries_are_accepted(cluster: BenchmarkCluster) -> None:
    with Client(cluster.address) as client:
        client.create("dashboard")
    with cluster.run_dashboards():
        assert cluster.count_tasks("dashboard") == 1


@pytest.mark.parametrize("arrivals_per_second", [0, 200])
@pytest.mark.parametrize("caller", [HttpCaller, GrpcCaller])
async def test_blocking_load_counts_only_stored_tasks(
    cluster: BenchmarkCluster, caller: type[HttpCaller | GrpcCaller], arrivals_per_second: int
) -> None:
    namespace = f"{caller.__name__}{arrivals_per_second}"
    request = pb.CreateTasksRequest(request_id=UNIQUE_ID, tasks=build_tasks(namespace, 1))
    connect = partial(caller.connect, cluster.address, Rpc.CREATE_TASKS)
    run = partial(run_blocking_load, connect, callers=3, seconds=0.2, arrivals_per_second=arrivals_per_second)
    result = await run(repeat_with_fresh_ids([request.SerializeToString()]))
    assert cluster.count_tasks(namespace) == result.total_units
    with pytest.raises(ExceptionGroup) as failure:
        await run(repeat_with_fresh_ids([b"\xff"]), arrivals_per_second=0)
    assert failure.group_contains(CallFailed)


@pytest.mark.parametrize(
    "load",
    [Load(1, 10, pause_s=0.01), Load(2, 50), Load(8, 50, role="coroutines")],
    ids=["paced", "saturated", "coroutines"],
)
def test_application_reports_the_cpu_time_of_each_role(cluster: BenchmarkCluster, load: Load) -> None:
    servers = Servers(cluster.address, [cluster.pids["leader"]])
    with closing(SingleEnqueues(Application("z4", "z4"), servers, load)) as deployment:
        deployment.warm_up()
        figures = deployment.measure(0.1)
    assert min(figures.values()) > 0
    assert figures["Total CPU, us"] > figures["Leader CPU, us"] + figures["Worker CPU, us"]


@pytest.mark.parametrize(("load", "state"), [(BulkEnqueues, "scheduled"), (DefaultDrain, "done")])
def test_batched_load_leaves_all_tasks_in_one_state(
    cluster: BenchmarkCluster, load: type[BulkEnqueues], state: str
) -> None:
    servers = Servers(cluster.address, [cluster.pids["leader"]])
    with Client(cluster.address) as client:
        others = {namespace.name for namespace in client.namespaces.list()}
        with closing(load(Application("z4", "z4"), servers)) as deployment:
            deployment.warm_up()
            figures = deployment.measure(0.01)
        (namespace,) = (one for one in client.namespaces.list() if one.name not in others)

    assert min(figures.values()) > 0
    assert namespace.tasks[state] == sum(namespace.tasks.values())
    assert namespace.tasks[state] > 1_000


def test_repeated_task_is_reported_with_its_events_and_the_log(cluster: BenchmarkCluster) -> None:
    servers = Servers(cluster.address, [cluster.pids["leader"]])
    with Client(cluster.address) as client:
        others = {namespace.name for namespace in client.namespaces.list()}
        with closing(SingleEnqueues(Application("z4", "z4"), servers, Load(1, 1))) as deployment:
            deployment.warm_up()
            (name,) = {namespace.name for namespace in client.namespaces.list()} - others
            first = next(iter(client.list(name, with_payload=True)))
            copy_id = client.create(name, payload=first.payload, metadata=first.metadata)
            with pytest.raises(TaskRepeated) as failure:
                deployment.measure(0.1)
    pattern = f"(?s)Attempt 1 of task {first.id}.* leased 1 .*Attempt 1 of task {copy_id}.*worker_started"
    failure.match(pattern)


def test_failure_of_a_producer_is_reported_with_its_output() -> None:
    with (
        closing(SingleEnqueues(Application("missing", "missing"), Servers("", []), Load(1, 1))) as deployment,
        pytest.raises(ProcessFailed, match="ModuleNotFoundError"),
    ):
        deployment.warm_up()
