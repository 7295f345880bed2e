"""Compares typed tasks and Celery on z4 with Awa, PgQueuer, and Celery on RabbitMQ.

In the loads light, medium, peak and coroutines, producers enqueue one task at a time, and one worker runs
handlers that take 10 ms. In drain, a worker with default settings runs a backlog of empty tasks. In bulk, one
producer enqueues batches of 1,000 tasks, which Celery sends as groups.
All servers of one cluster size run for the whole comparison, and each pass measures one system at a time.
"""

import argparse
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from benchmarks.apps import servers
from benchmarks.apps.deployment import (
    Application,
    BulkEnqueues,
    DefaultDrain,
    Deployment,
    Load,
    Servers,
    SingleEnqueues,
)
from benchmarks.support.cluster import start_cluster
from benchmarks.support.releases import CURRENT, Release, add_release_argument
from benchmarks.support.report import Report, print_environment, rotate

TYPED = Application("z4", "z4")
CELERY = Application("Celery on z4", "celery")
AWA = Application("Awa", "awa")
AWA_CANONICAL = Application("Awa, canonical storage", "awa", variant="canonical")
PGQUEUER = Application("PgQueuer", "pgqueuer")
RABBITMQ = Application("Celery on RabbitMQ", "celery")
SYSTEMS = {
    "typed": TYPED,
    "celery": CELERY,
    "awa": AWA,
    "awa-canonical": AWA_CANONICAL,
    "pgqueuer": PGQUEUER,
    "rabbitmq": RABBITMQ,
}
LOADS: dict[str, Callable[[Application, Servers], Deployment]] = {
    "light": partial(SingleEnqueues, load=Load(producers=1, concurrency=10, pause_s=0.02)),
    "medium": partial(SingleEnqueues, load=Load(producers=8, concurrency=10)),
    "peak": partial(SingleEnqueues, load=Load(producers=64, concurrency=200)),
    "coroutines": partial(SingleEnqueues, load=Load(producers=64, concurrency=200, role="coroutines")),
    "drain": DefaultDrain,
    "bulk": BulkEnqueues,
}
"""The loads in the order in which they run. The last one leaves its tasks in the queues."""
_MIN_PASS_S = 5
"""The shortest pass. The rates of shorter ones differ by up to 80% for one system."""
_PROGRAMS = {AWA: "postgres", AWA_CANONICAL: "postgres", PGQUEUER: "postgres", RABBITMQ: "rabbitmq-server"}
"""The server of each system that does not run on z4."""


def _select_applications(names: list[str], releases: list[Release]) -> list[Application]:
    """Return the named systems that are installed, each followed by its variants for other releases."""
    selected = []
    for application in (SYSTEMS[name] for name in names):
        program = _PROGRAMS.get(application)
        if program and not (servers.PROGRAMS / program).exists():
            print(f"Skipping {application.name}: {program} not found. Run `make rivals`.")
        elif program and not find_spec(application.library):
            print(f"Skipping {application.name}: {application.library} is not installed. Run `make rivals`.")
        else:
            selected.append(application)
            if application in (TYPED, CELERY):
                selected += (_use_release(application, release) for release in releases)
    return selected


def _use_release(application: Application, release: Release) -> Application:
    return Application(application.name.replace(CURRENT.name, release.name), application.library, release)


def _list_comparisons(releases: list[Release]) -> list[tuple[str, str]]:
    pairs = [(TYPED, AWA), (TYPED, AWA_CANONICAL), (TYPED, PGQUEUER), (CELERY, RABBITMQ)]
    for release in releases:
        for own, rival in ((TYPED, PGQUEUER), (CELERY, RABBITMQ)):
            pairs += [(own, _use_release(own, release)), (_use_release(own, release), rival)]
    return [(system.name, baseline.name) for system, baseline in pairs]


@contextmanager
def _start_servers(kind: Application | Release, size: int) -> Iterator[Servers]:
    if isinstance(kind, Release):
        with start_cluster(release=kind, size=size) as cluster:
            yield Servers(cluster.address, [pid for name, pid in cluster.pids.items() if "SQL" not in name])
    else:
        with (servers.start_rabbitmq if kind == RABBITMQ else servers.start_postgresql)(size) as running:
            yield running


@contextmanager
def _deploy(clusters: dict[Application, Servers], load: str) -> Iterator[list[Deployment]]:
    with ExitStack() as stack:
        deployments = []
        for application, cluster in clusters.items():
            if load == "coroutines" and application.library == CELERY.library:
                continue  # Celery has no asynchronous interface.

            # Hundreds of producers that start together would starve the servers, and calls would time out.
            deployment = stack.enter_context(closing(LOADS[load](application, cluster)))
            deployment.warm_up()
            deployments.append(deployment)
        yield deployments


def _compare(report: Report, applications: list[Application], size: int, options: argparse.Namespace) -> None:
    # Each rival has separate servers, so that its CPU time excludes the maintenance of the others.
    kinds = {one: one if one in _PROGRAMS else one.release for one in applications}
    with ExitStack() as stack:
        running = {kind: stack.enter_context(_start_servers(kind, size)) for kind in set(kinds.values())}
        clusters = {application: running[kind] for application, kind in kinds.items()}
        for load in (name for name in LOADS if name in options.loads):
            title = f"{'One server' if size == 1 else 'Three servers'}, {load} load"
            with _deploy(clusters, load) as deployments:
                for deployment in rotate(deployments, options.passes):
                    name, figures = deployment.application.name, deployment.measure(options.seconds)
                    report.record(title, name, figures)
                    print(
                        f"{title:<31} {name:<28}",
                        *(f"{value:8.1f}" for value in figures.values()),
                        flush=True,
                    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.apps", description=__doc__)
    add = parser.add_argument
    add(
        "--servers", type=int, nargs="+", choices=(1, 3), default=[3, 1], help="cluster sizes (default: both)"
    )
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="systems to run (default: all)")
    add("--loads", nargs="+", choices=LOADS, default=list(LOADS), help="loads to run (default: all)")
    add("--seconds", type=float, default=10, help="duration of one system's pass (default: 10)")
    add("--passes", type=int, default=3, help="number of passes (default: 3)")
    add("--json", type=Path, metavar="FILE", help="file to which all samples are written")
    add_release_argument(parser)
    options = parser.parse_args()
    if options.seconds < _MIN_PASS_S:
        parser.error(f"--seconds must be at least {_MIN_PASS_S}, because shorter passes vary too much")

    # The servers are in other process groups, and would outlive a benchmark that is terminated.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    applications = _select_applications(options.systems, options.releases)
    print_environment()
    libraries = sorted({application.library for application in applications} - {"z4"})
    distributions = ("awa-pg" if library == AWA.library else library for library in libraries)
    packages = (path.name.rsplit("-", 2)[:2] for path in servers.PROGRAMS.parent.glob("conda-meta/*.json"))
    versions = [f"{name} {number}" for name, number in packages if name in ("postgresql", "rabbitmq-server")]
    print(", ".join([*(f"{name} {version(name)}" for name in distributions), *versions]))
    report = Report()
    try:
        for size in options.servers:
            _compare(report, applications, size, options)
    finally:
        report.save(options.json)
    report.print_summary(pairs=_list_comparisons(options.releases))


if __name__ == "__main__":
    main()
