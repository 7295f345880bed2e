"""The folders are the architecture: imports point one way and form no circle, the core stays pure."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.fast

ROOT = Path(__file__).resolve().parents[1]
MODULES = [
    path
    for package in ("raftcore", "z4sql")
    for path in sorted((ROOT / package).rglob("*.py"))
    if "_pb" not in path.parts
]

PURE = ("raftcore/core", "raftcore/replica")
IMPURE = {"asyncio", "time", "random", "os", "threading", "socket", "grpc", "rocksdict", "datetime", "uuid"}


def sql_modules(names: str) -> tuple[str, ...]:
    """Return the import prefixes for the space-separated names of modules or packages in `z4sql.sql`."""
    return tuple(f"z4sql.sql.{name}." for name in names.split())


MAY_IMPORT: dict[str, tuple[str, ...]] = {
    # folder or module -> prefixes of our own that it may import; the longest match decides
    "raftcore/core": ("raftcore.core",),
    "raftcore/replica.py": ("raftcore.core",),
    "raftcore/storage": ("raftcore.core", "raftcore.storage"),
    "raftcore/pacer.py": (),
    "h2rpc/sockets.py": (),
    "h2rpc": ("h2rpc", "raftcore.pacer", "h2rpc.sockets"),
    "raftcore/transport": (
        "raftcore.core",
        "h2rpc",
        "h2rpc.sockets",
        "raftcore.storage",
        "raftcore.transport",
    ),
    "raftcore/host": ("raftcore.",),
    "raftcore/sim": ("raftcore.",),
    "raftcore/application.py": (
        "raftcore.core",
        "raftcore.host",
        "raftcore.replica",
        "raftcore.storage",
        "raftcore.transport.base",
    ),
    "raftcore/kv": ("raftcore.application", "raftcore.kv", "raftcore.pacer"),
    "raftcore/cluster": ("raftcore.application", "raftcore.cluster", "raftcore.kv"),
    "z4sql/__init__.py": (),
    "z4sql/versions.py": (),
    "z4sql/urls.py": (),
    "z4sql/archive/paths.py": (),
    "z4sql/tasks": (
        "raftcore.core",
        "raftcore.storage.directory",
        "raftcore.storage.kv",
        "raftcore.host.shard_creation",
        "raftcore.host.machine",
        "z4sql.tasks",
        "z4sql.urls",
        "z4sql.versions",
    ),
    "z4sql/sql/errors.py": (),
    "z4sql/sql/memory.py": sql_modules("errors"),
    "z4sql/sql/values": sql_modules("values errors memory"),
    "z4sql/sql/context.py": (*sql_modules("values"), "z4sql.access.users"),
    "z4sql/sql/parser": sql_modules("parser errors values"),
    "z4sql/sql/catalog": (*sql_modules("catalog errors values"), "z4sql.tasks.record"),
    "z4sql/sql/binder": sql_modules("binder errors context values parser catalog"),
    "z4sql/sql/planner": (*sql_modules("planner errors context values parser catalog binder"), "z4sql.tasks"),
    "z4sql/sql/lowering/functions": (
        *sql_modules("lowering.functions lowering.expressions lowering.typed lowering.tree"),
        *sql_modules("errors memory context values parser catalog binder planner"),
    ),
    "z4sql/sql/lowering": sql_modules("lowering errors memory context values parser catalog binder planner"),
    "z4sql/sql/engine": sql_modules("engine errors memory lowering"),
    "z4sql/sql/scan": (
        *sql_modules("scan errors context values catalog planner.requests"),
        "raftcore.core",
        "h2rpc.sockets",
        "raftcore.storage.verification",
        "raftcore.storage.kv",
        "z4sql.changefeed",
        "z4sql.tasks",
        "z4sql.versions",
    ),
    "z4sql/sql/executor": (
        *sql_modules("executor errors memory context values parser catalog"),
        *sql_modules("binder planner lowering engine scan"),
        "raftcore.core",
        "raftcore.storage.kv",
        "z4sql.tasks",
    ),
    "z4sql/sql/statements": (
        *sql_modules("statements errors context values parser catalog lowering scan executor"),
        "z4sql.access.users",
    ),
    "z4sql/sql/wire": (
        *sql_modules("wire errors context values catalog executor.result statements"),
        "h2rpc.sockets",
        "z4sql.access",
    ),
    "z4sql/sql/process.py": (
        *sql_modules("memory catalog engine scan executor statements wire"),
        "z4sql.access",
        "z4sql.runtime.allocator",
        "z4sql.runtime.telemetry",
    ),
    "z4sql/sql/__main__.py": (*sql_modules("process"), "z4sql.access.tls", "z4sql.runtime.lean_imports"),
    "z4sql/sql/supervisor.py": (),
    "z4sql/delivery": (
        "raftcore.pacer",
        "raftcore.core",
        "raftcore.storage.kv",
        "z4sql.tasks",
        "z4sql.delivery",
    ),
    "z4sql/access": ("z4sql.access",),
    "z4sql/api": (
        "raftcore.",
        "z4sql.access",
        "z4sql.tasks",
        "z4sql.delivery",
        "z4sql.cluster.disks",
        "z4sql.cluster.host_metrics",
        "z4sql.client.model",
        "z4sql.diagnostics.explanation",
        "z4sql.cluster.shards",
        "z4sql.times",
        "z4sql.diagnostics.alerts",
        "z4sql.urls",
        "z4sql.archive.paths",
        "z4sql.api",
        "z4sql.versions",
    ),
    "z4sql/cluster/shards.py": (
        "raftcore.cluster",
        "raftcore.core.types",
        "raftcore.host",
        "raftcore.kv",
        "raftcore.replica",
    ),
    "z4sql/times.py": (),
    "z4sql/diagnostics/explanation.py": ("z4sql.client.model", "z4sql.times"),
    "z4sql/diagnostics/alerts.py": ("z4sql.times",),
    "z4sql/testing": (
        "raftcore.host.cluster_time",
        "z4sql.testing",
        "z4sql.client",
        "z4sql.server.config",
        "z4sql.runtime.lean_imports",
        "z4sql.server.peer",
    ),
    "z4sql/client": ("z4sql.urls", "z4sql.client", "z4sql.proto"),
    "z4sql/changefeed.py": ("raftcore.core", "h2rpc.sockets"),
    "z4sql/runtime/allocator.py": (),
    "z4sql/runtime/lean_imports.py": (),
    "z4sql/cluster/disks.py": (),
    "z4sql/server/config.py": (
        "z4sql.times",
        "z4sql.urls",
        "z4sql.access.tls",
    ),
    "z4sql/server/security.py": ("h2rpc", "z4sql.access", "z4sql.api", "z4sql.server.config"),
    "z4sql/server/peer_trust.py": (
        "raftcore.core.errors",
        "raftcore.host.host",
        "raftcore.storage",
        "z4sql.server.config",
    ),
    "z4sql/backup/format.py": (),
    "z4sql/archive/parquet.py": ("z4sql.client",),
    "z4sql/archive/archiver.py": (
        "z4sql.archive.paths",
        "z4sql.urls",
        "z4sql.proto",
        "z4sql.client",
        "z4sql.archive.parquet",
    ),
    "z4sql/backup/restore.py": (
        "raftcore.",
        "z4sql.backup.format",
        "z4sql.cluster.shards",
        "z4sql.tasks",
        "z4sql.versions",
    ),
    "z4sql/cluster/clock_sync.py": (
        "raftcore.core.errors",
        "raftcore.host",
        "z4sql.rpc.forwarding",
        "z4sql.tasks",
    ),
    "z4sql/cluster/host_metrics.py": (
        "raftcore.core.errors",
        "raftcore.host.host",
        "raftcore.host.metrics",
        "raftcore.replica",
        "z4sql.runtime.telemetry",
    ),
    "z4sql/runtime/namespace_metrics.py": (),
    "z4sql/runtime/telemetry.py": (
        "raftcore.core.types",
        "raftcore.replica",
        "z4sql.runtime.namespace_metrics",
        "z4sql.tasks",
        "z4sql.versions",
    ),
    "z4sql/server/peer.py": ("raftcore.", "z4sql."),
    "z4sql/cli": ("z4sql.",),
    "z4sql/cli/base/command.py": ("h2rpc.certificates", "z4sql."),
    "z4sql/cli/cluster/shards.py": ("raftcore.kv._pb", "z4sql."),
}
NEVER_IMPORTED = ("z4sql.cli.",)


def rule(path: Path) -> tuple[str, ...] | None:
    name = path.relative_to(ROOT).as_posix()
    matches = [place for place in MAY_IMPORT if name == place or name.startswith(place + "/")]
    return MAY_IMPORT[max(matches, key=len)] if matches else None


@cache
def imports(path: Path) -> frozenset[str]:
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return frozenset(names)


@pytest.mark.parametrize("path", MODULES, ids=lambda path: path.relative_to(ROOT).as_posix())
def test_imports_point_one_way(path: Path) -> None:
    allowed = rule(path)
    if allowed is None:
        assert path.name == "__init__.py" and not imports(path), f"{path} has no place in the architecture"
        return
    for name in imports(path):
        if name.split(".")[0] in ("raftcore", "z4sql"):
            assert any((name + ".").startswith(prefix) or name.startswith(prefix) for prefix in allowed), (
                f"{path.relative_to(ROOT)} imports {name}"
            )


@pytest.mark.parametrize(
    "path",
    [path for path in MODULES if path.relative_to(ROOT).as_posix().startswith(PURE)],
    ids=lambda path: path.relative_to(ROOT).as_posix(),
)
def test_core_and_replica_use_no_clock_randomness_or_io(path: Path) -> None:
    tree = ast.parse(path.read_text())
    typing_only = {
        id(node)
        for branch in ast.walk(tree)
        if isinstance(branch, ast.If)
        and isinstance(branch.test, ast.Name)
        and branch.test.id == "TYPE_CHECKING"
        for node in ast.walk(branch)
    }
    for node in ast.walk(tree):
        if id(node) in typing_only:
            continue
        if isinstance(node, ast.Import):
            assert not IMPURE & {alias.name.split(".")[0] for alias in node.names}, path
        elif isinstance(node, ast.ImportFrom):
            assert (node.module or "").split(".")[0] not in IMPURE, path


def circles(graph: dict[str, set[str]]) -> set[frozenset[str]]:
    """The largest groups of modules of which each one reaches every other."""
    reached: dict[str, set[str]] = {}
    for start in graph:
        reached[start], waiting = set(), [start]
        while waiting:
            for name in graph[waiting.pop()] - reached[start]:
                reached[start].add(name)
                waiting.append(name)
    return {
        frozenset(other for other in reached[name] if name in reached[other])
        for name in graph
        if name in reached[name]
    }


@cache
def import_graph() -> dict[str, set[str]]:
    """For each module those of ours that it imports, those for types only included."""
    paths = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in MODULES}
    paths = {name.removesuffix(".__init__"): path for name, path in paths.items()}
    return {
        module: {
            name if name in paths else name.rpartition(".")[0]
            for name in imports(path)
            if name in paths or name.rpartition(".")[0] in paths
        }
        - {module}
        for module, path in paths.items()
    }


def test_sql_rules_allow_only_lower_layers() -> None:
    order = (
        "errors memory values context parser catalog binder planner lowering engine scan executor statements"
        " wire process __main__ supervisor"
    )
    rank = {name: position for position, name in enumerate(order.split())}
    for place, allowed in MAY_IMPORT.items():
        if place.startswith("z4sql/sql"):
            own = rank[place.split("/")[2].removesuffix(".py")]
            assert not {"z4sql.", "z4sql.sql", "z4sql.sql."} & set(allowed), place
            assert all(rank[one.split(".")[2]] <= own for one in allowed if one.startswith("z4sql.sql.")), (
                place
            )


def test_circles_are_found() -> None:
    graph = {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}, "d": {"e"}, "e": {"d"}, "f": {"a"}}
    assert circles(graph) == {frozenset("abc"), frozenset("de")}


def test_no_circle_of_imports() -> None:
    assert not circles(import_graph())


def test_nothing_imports_the_command_line() -> None:
    for path in MODULES:
        if "cli" not in path.parts:
            assert not [name for name in imports(path) if (name + ".").startswith(NEVER_IMPORTED)], path


def test_the_library_knows_nothing_of_its_example() -> None:
    for path in MODULES:
        place = path.relative_to(ROOT).parts
        if place[0] == "raftcore" and place[1] not in ("kv", "cluster"):
            assert not [name for name in imports(path) if (name + ".").startswith("raftcore.kv.")], path


def test_the_map_of_the_library_names_every_module() -> None:
    text = (ROOT / "raftcore" / "README.md").read_text()
    named = {name.rpartition(".")[2] for name in re.findall(r"`([a-z0-9_.]+)`", text)}
    for path in MODULES:
        place = path.relative_to(ROOT).parts
        if place[0] == "raftcore" and place[1] != "kv" and not path.stem.startswith("__"):
            assert path.stem in named, path


def test_only_one_module_sees_rocksdict() -> None:
    users = {
        path.relative_to(ROOT).as_posix()
        for path in MODULES
        if any(n.split(".")[0] == "rocksdict" for n in imports(path))
    }
    assert users == {"raftcore/storage/kv.py"}


def test_only_one_module_sees_the_library_that_frames_http2() -> None:
    users = {
        path.relative_to(ROOT).as_posix()
        for path in MODULES
        if any(n.split(".")[0] == "ngh2" for n in imports(path))
    }
    assert users == {"h2rpc/engine.py"}


def test_nothing_imports_the_executor_that_evaluates_generated_code() -> None:
    for path in MODULES:
        for name in imports(path):
            assert not name.startswith("sqlglot.executor") or path.name == "packets.py", path


def defined_in(path: Path) -> set[str]:
    """Classes, functions, methods and constants of a module."""
    names: set[str] = {path.stem}
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names |= {target.id for target in targets if isinstance(target, ast.Name)}
    return names


def test_the_guide_leads_to_what_it_names() -> None:
    """Who moves a module or renames a class finds here that docs/architecture.md speaks of it."""
    guide = ROOT / "docs" / "architecture.md"
    links = re.findall(r"\[([^\]]+)\]\(([^)#]+)\)", guide.read_text())
    assert len(links) > 40
    for text, target in links:
        path = (guide.parent / target).resolve()
        assert path.exists(), f"[{text}]({target})"
        if path.suffix == ".py":
            for name in re.findall(r"`([\w.]+)`", text):
                assert set(name.split(".")) <= defined_in(path), f"[{text}]({target}): no {name} there"


def test_comments_lead_to_what_they_name() -> None:
    """Who moves a module, or renames what it holds, finds here which comments speak of it."""
    paths = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
        for path in MODULES
    }
    for path in MODULES:
        for name in re.findall(r"`((?:raftcore|z4sql)(?:\.\w+)+)`", path.read_text()):
            module = name
            while module and module not in paths:
                module = module.rpartition(".")[0]
            members = set(name.removeprefix(module).split(".")) - {""}
            assert module and members <= defined_in(paths[module]), (
                f"{path.relative_to(ROOT)} speaks of {name}"
            )


def test_the_guide_shows_every_package() -> None:
    picture = (ROOT / "docs" / "architecture.md").read_text()
    for path in (ROOT / "z4sql").iterdir():
        if (path / "__init__.py").exists():
            assert f"z4sql/{path.name}" in picture, f"{path} is not in docs/architecture.md"
