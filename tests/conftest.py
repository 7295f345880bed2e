"""Shared pytest configuration: test selection, Hypothesis settings and a summary of skipped tests."""

import asyncio
import gc
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

import z4sql.grpc_defaults  # noqa: F401 - Test modules import gRPC before any entry point of the server.
from h2rpc.sockets import raise_open_file_limit
from raftcore.core.errors import StorageError
from raftcore.storage.kv import Store
from tests.documents.named_tests import read_module_markers
from tests.follower_lag import sitecustomize
from tests.system.support.peers import FaultyCluster
from tests.timers import sitecustomize as timers
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import LocalCluster
from z4sql.client.runtime.worker_log import log as worker_log
from z4sql.testing import TestCluster

# CI images often disable bytecode caching. That makes a peer start 50% slower, and the tests start hundreds.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Disable deadlines, so that a busy machine fails no example. Only long runs generate new random examples.
settings.register_profile(
    "any machine",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="Z4_EXAMPLES_TIMES" not in os.environ,
)
settings.load_profile("any machine")
# Hypothesis also draws the literals of all imported modules, and has no setting to prevent that. A seed would
# then generate other examples in a replay, and after any change of the code.
providers._get_local_constants = Constants
providers._get_imported_constants = lambda _modules: Constants()

pytest_plugins = ["tests.leaks"]

RAFT_TESTS = Path(__file__).with_name("raftcore")
END_TO_END = "tests/test_end_to_end.py"
STARTED_FIRST = (
    END_TO_END,
    "tests/server/web/console/test_scenarios.py",
    "tests/system/test_upgraded_features.py",
    "tests/system/test_ledger_histories.py",
    "tests/documents/test_quickstart.py",
)
PROCESS_EVENTS = frozenset({"os.fork", "os.forkpty", "os.posix_spawn", "os.system", "subprocess.Popen"})


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """Extend pytest's fixture to close all stores in the directory before pytest deletes it.

    Otherwise the garbage collector closes a forgotten store during a later test. The final flush then fails,
    and RocksDB sleeps for one second while it holds the GIL, which makes that test's timeouts expire.
    """
    stores: list[Store] = []
    initialize = Store.__init__

    def track(store: Store, *arguments: Any, **options: Any) -> None:
        initialize(store, *arguments, **options)
        if store.path.is_relative_to(tmp_path):
            stores.append(store)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "__init__", track)
        yield tmp_path
    for store in stores:
        # Some tests damage or delete the files of an open store.
        with suppress(StorageError):
            store.close()


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Extend pytest's fixture to exclude records that earlier tests left in the queue of the worker's log."""
    worker_log.flush()
    return caplog


@pytest.fixture(scope="module", autouse=True)
def lagging_followers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Make the followers of every cluster lag, unless the module is marked ``real_follower_delay``.

    The tests of the Raft library are exempt, because they examine the timing of replicas themselves.
    """
    if request.node.get_closest_marker("real_follower_delay") or request.path.is_relative_to(RAFT_TESTS):
        yield
        return

    def enter(cluster: LocalCluster) -> LocalCluster:
        paths = filter(None, [str(Path(sitecustomize.__file__).parent), os.environ.get("PYTHONPATH")])
        if len(cluster.peers) > 1:
            lagging = {"PYTHONPATH": os.pathsep.join(paths)}
            for peer in cluster.peers:
                peer.environment = lagging | peer.environment
        return cluster

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalCluster, "__enter__", enter)
        patch.setattr("raftcore.host.replicas.Replica", sitecustomize.LaggingReplica)
        yield


@pytest.fixture(scope="module", autouse=True)
def stable_leaders(
    request: pytest.FixtureRequest, lagging_followers: None
) -> Iterator[Callable[[LocalCluster], LocalCluster]]:
    """Give clusters a long election timeout, unless the module is marked ``failover``.

    With the default, a pause of a busy machine causes an election, which closes streams and fails calls. The
    timeout is unreachable, unless the cluster is a `FaultyCluster` or the module has asked for elections.
    The fixture yields the method that enters a cluster without changing its timeout.
    """
    enter_unchanged = LocalCluster.__enter__
    has_requested_elections = timers.ELECTION in list_real_timers(request)

    def enter(cluster: LocalCluster) -> LocalCluster:
        if has_requested_elections or isinstance(cluster, FaultyCluster):
            variables = {"Z4_ELECTION_TIMEOUT": timers.ELECTION_TIMEOUT}
        else:
            variables = {
                "Z4_ELECTION_TIMEOUT": timers.UNREACHED_ELECTION_TIMEOUT,
                timers.VARIABLE: f"{os.environ[timers.VARIABLE]} {timers.ELECTION}",
            }

        if len(cluster.peers) > 1:
            for peer in cluster.peers:
                peer.environment = variables | peer.environment
        return enter_unchanged(cluster)

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("failover"):
            patch.setattr(LocalCluster, "__enter__", enter)
        yield enter_unchanged


@pytest.fixture(autouse=True)
def failovers(
    request: pytest.FixtureRequest, stable_leaders: Callable[[LocalCluster], LocalCluster]
) -> Iterator[None]:
    """Exempt the clusters that a single test starts from `stable_leaders`, if it is marked ``failover``."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("failover"):
            patch.setattr(LocalCluster, "__enter__", stable_leaders)
        yield


@pytest.fixture(scope="session", autouse=True)
def changed_timers() -> Iterator[None]:
    """Change the product's timers in all child processes. See `tests.timers.sitecustomize`."""
    paths = filter(None, [os.environ.get("PYTHONPATH"), str(Path(timers.__file__).parent)])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join(paths))
        patch.setenv(timers.VARIABLE, " ".join(timers.TIMERS.keys() - {timers.ELECTION}))
        yield


def list_real_timers(request: pytest.FixtureRequest) -> set[str]:
    """Return the names of the timers whose real values a module asks for."""
    real: set[str] = set()
    if request.node.get_closest_marker("real_reconnect_timeout"):
        real.add(timers.RECONNECT)

    # The tests of a module may share a cluster, so the request of one selected test applies to all of them.
    for item in request.session.items:
        if item.path != request.path:
            continue
        if item.get_closest_marker("scenario"):
            real.update(timers.UNREACHED_TIMERS)
        for marker in item.iter_markers("real_timers"):
            real.update(marker.args or timers.UNREACHED_TIMERS)

    unknown = real - timers.TIMERS.keys()
    assert not unknown, f"unknown timers {unknown}: choose from {list(timers.UNREACHED_TIMERS)}"
    return real


@pytest.fixture(scope="module", autouse=True)
def requested_timers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the processes that a module starts the real values of the timers that it asks for."""
    # `stable_leaders` changes the timers of elections for each cluster separately.
    real = list_real_timers(request) | {timers.ELECTION}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(timers.VARIABLE, " ".join(name for name in timers.TIMERS if name not in real))
        yield


@pytest.fixture(scope="session")
def shared_peer() -> Iterator[TestCluster]:
    """Provide one peer without SQL to all modules of a test process. Tests use it through `cluster`."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as started:
        yield started


@pytest.fixture
def private_cluster() -> Iterator[TestCluster]:
    """Provide a cluster whose clock the test may advance."""
    with TestCluster(rpc_timeout=HANG_TIMEOUT_S, sql=False) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(shared_peer: TestCluster) -> Iterator[TestCluster]:
    """Provide a cluster of one peer that has no namespaces and no keys when the module starts.

    Tests may restart the peer. A module that advances the clock, runs SQL or needs other settings overrides
    this fixture.
    """
    yield shared_peer
    assert shared_peer.clock.now_us() <= time.time_ns() // 1000, "the module advanced the shared peer's clock"

    client = shared_peer.client
    for namespace in client.namespaces.list():
        client.namespaces.delete(namespace.name, force=True)
    for key in client.keys.list():
        client.keys.delete(key.key)

    # The next module gets a new client, without the threads and streams of this one.
    client.close()
    shared_peer._client = None


@pytest.fixture
async def stall_free_clock(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    """Hide pauses of the test process, which occur on a busy machine, from the event loop's clock.

    The clock advances by at most 50 ms between two readings, however much time has really passed. Use this
    fixture if a client and a server share the test's event loop, and a pause must not cause a short timeout
    to expire. `time.monotonic` is not affected.
    """
    last_read_s = time.monotonic()
    now_s = last_read_s

    timer: asyncio.Handle

    def read_clock() -> float:
        nonlocal now_s, last_read_s
        read_s = time.monotonic()
        now_s += min(read_s - last_read_s, 0.05)
        last_read_s = read_s
        return now_s

    def tick() -> None:
        # Without regular readings, an idle loop would be indistinguishable from a stalled one.
        nonlocal timer
        timer = loop.call_later(0.01, tick)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "time", read_clock)
    timer = loop.call_soon(tick)
    yield
    timer.cancel()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Disable garbage collection while collecting tests. It would double the time and free little."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("main", "system", "expensive"),
        help="run only the tests of `make test`, `make test-system` or `make test-expensive` (default: all)",
    )
    parser.addoption(
        "--outdir",
        type=Path,
        help="directory for the sdists and wheels that test_distributions.py builds (default: temporary)",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip modules without selected tests before they are imported.

    Importing them takes time, and `make test` does not install the packages that the other tests import.
    """
    tier = config.getoption("--tier")
    if tier is None or not collection_path.match("test_*.py"):
        return None

    source = collection_path.read_text()
    module_markers = {marker.removeprefix("pytest.mark.") for marker in read_module_markers(source)}
    tiers = {find_tier(module_markers)}
    for name in ("system", "slow", "expensive", "essential"):
        if f"pytest.mark.{name}" in source:
            tiers.add(find_tier(module_markers | {name}))

    # False would override the other plugins and the option ``--ignore``.
    return True if tier not in tiers or "client" in module_markers else None


def find_tier(markers: set[str]) -> str:
    """Return the value of ``--tier`` that selects a test with the given markers."""
    if "expensive" in markers and "essential" not in markers:
        return "expensive"
    if markers & {"system", "slow", "essential"}:
        return "system"
    return "main"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the derived markers, apply the ``--tier`` option, and interleave the test modules.

    This hook runs before the ``-m`` option selects tests.
    """
    cases: Counter[str] = Counter()
    for item in items:
        function = item.nodeid.partition("[")[0]
        if not item.get_closest_marker("long") and not item.get_closest_marker("scenario"):
            cases[function] += 1

        for name in ("slow", "expensive", "long", "scenario"):
            marker = item.get_closest_marker(f"{name}_after")
            if marker is not None and cases[function] > marker.args[0]:
                item.add_marker(name)
        if item.get_closest_marker("scenario"):
            item.add_marker("long")

    if tier := config.getoption("--tier"):
        items[:] = [item for item in items if find_tier({one.name for one in item.iter_markers()}) == tier]

    if hasattr(config, "workerinput"):
        # In this order, modules that start many processes seldom run at the same time.
        items.sort(key=lambda item: crc32(item.nodeid.partition("::")[0].encode()))
        # These tests take longest, mostly waiting. If they started late, the run would wait for them.
        items.sort(key=lambda item: not item.nodeid.startswith(STARTED_FIRST))


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Make ``-n auto`` start one more worker than there are cores, because tests also wait."""
    cores = yield
    return cores + 1


def pytest_runtest_setup(item: pytest.Item) -> None:
    if sys.platform != "linux" and item.get_closest_marker("linux"):
        pytest.skip("needs Linux")


def pytest_configure(config: pytest.Config) -> None:
    raise_open_file_limit()  # The default of macOS is 256.
    if config.getoption("--tier") == "main":
        sys.addaudithook(forbid_subprocesses)


def forbid_subprocesses(event: str, _arguments: tuple[object, ...]) -> None:
    """Prevent the tests of `make test` from starting processes, so that they depend on no other program.

    The error is an `OSError`, because the standard library then detects the platform in another way.
    """
    if event not in PROCESS_EVENTS:
        return

    # The variable is not set between tests, when pytest may start its own processes.
    current_test = os.environ.get("PYTEST_CURRENT_TEST")
    if current_test is not None and not current_test.startswith(END_TO_END):
        raise PermissionError(f"a test that starts a process must be marked `system` ({event})")


def pytest_collection_finish() -> None:
    """Exclude all existing objects from garbage collection, because the collected tests live until exit."""
    gc.collect()
    gc.freeze()


def pytest_unconfigure() -> None:
    """Let Python free the frozen objects at exit, or DuckDB's bindings report them as leaks."""
    gc.unfreeze()


def skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    """Return the reason for a skip."""
    if isinstance(report.longrepr, tuple):
        _path, _line, text = report.longrepr
    else:
        text = str(report.longrepr)
    return text.removeprefix("Skipped: ")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", [])
    if not skipped:
        return

    terminalreporter.section(f"{len(skipped)} skipped, by reason")
    for reason, count in Counter(map(skip_reason, skipped)).most_common():
        terminalreporter.write_line(f"{count:5} {reason}")

    # The report of a module that was skipped as a whole has no keywords.
    tests = [report for report in skipped if isinstance(report, pytest.TestReport)]
    needing_root = [report for report in tests if "root" in report.keywords]
    if needing_root and os.geteuid() == 0:
        terminalreporter.section("tests for root that did not run though this is root", red=True)
        for report in needing_root:
            terminalreporter.write_line(f"{report.nodeid}: {skip_reason(report)}", red=True)
