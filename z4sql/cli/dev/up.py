"""``z4 up FILE``: a whole cluster on this machine, as a file describes it, until Ctrl-C ends it.

For development, and for tests of applications. `examples/cluster.yaml` shows all that such a file can say.
"""

from __future__ import annotations

import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import yaml

from z4sql.cli.base.output import print_table
from z4sql.cli.dev.local_cluster import (
    LocalCluster,
    PeerPorts,
    PeerProcess,
    serves_sql,
    taken,
    usual_ports,
)
from z4sql.server.config import PREFIX, ConfigError, check_setting, load
from z4sql.testing import ClusterFailed

_FIELDS: Final = ("data", "settings", "peers")
_OWN: Final = (
    *("peer_id", "peer_advertise_addr", "join", "bootstrap_cluster", "db_data_dir", "peer_data_dir"),
)
"""Settings that follow from the file as a whole."""
_PORTS: Final = {"service_port": "service", "peer_port": "peer", "sql_port": "sql", "metrics_port": "metrics"}
_POLL_S: Final = 0.2
_DIRECT: Final = build_opener(ProxyHandler({}))
"""A proxy in the environment does not reach this machine."""
_ANSWER_S: Final = 1.0
_PATIENCE_S: Final = 10.0
"""Then it is said what is waited for."""
_PAUSE_S: Final = 1.0
"""Until a peer that ended starts again."""


class FileError(Exception):
    """The file cannot be used; the message names it, the line, the field and the remedy."""


@dataclass(slots=True, frozen=True)
class PeerPlan:
    """``line`` of the file; ``settings`` as texts, by name."""

    line: int
    ports: PeerPorts
    settings: Mapping[str, str]
    has_sql: bool = True


@dataclass(slots=True, frozen=True)
class ClusterPlan:
    """What a file says. ``data`` None: nothing is kept."""

    data: Path | None = None
    peers: Mapping[str, PeerPlan] = field(default_factory=dict)


def run(path: Path) -> int:
    """Run the cluster; 0 when it was ended from outside, 1 when it failed, 2 when the file is wrong."""
    try:
        plan = read(path)
    except FileError as problem:
        print(f"z4 up: {problem}", file=sys.stderr)
        return 2
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    with ExitStack() as stack:
        directory = plan.data or Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="z4-up-", ignore_cleanup_errors=True))
        )
        cluster = stack.enter_context(LocalCluster(directory, []))
        cluster.peers = [_process(name, peer, directory / name) for name, peer in plan.peers.items()]
        try:
            _watch(cluster, {name for name, peer in plan.peers.items() if peer.has_sql})
        except ClusterFailed as problem:
            print(f"z4 up: {problem}", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            # The terminal may be gone.
            with suppress(OSError):
                print("\nending the cluster", flush=True)
        finally:
            # A second signal must not keep this from ending all peers.
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)
    return 0


def _interrupt(_number: int, _frame: object) -> None:
    raise KeyboardInterrupt


def _process(name: str, plan: PeerPlan, directory: Path) -> PeerProcess:
    peer = PeerProcess(name, plan.ports, directory, bootstrap=False)
    peer.ends_with_us = True
    peer.environment |= {PREFIX + setting.upper(): text for setting, text in plan.settings.items()}
    return peer


def _watch(cluster: LocalCluster, with_sql: Collection[str]) -> None:
    """Go on until interrupted; who ends is started again. :raises ClusterFailed: one does not come up."""
    cluster.start_joining()
    tell_at_s, told = time.monotonic() + _PATIENCE_S, {"": ""}
    while obstacles := _obstacles(cluster, with_sql):
        if obstacles != told and time.monotonic() > tell_at_s:
            told = obstacles
            print(*(f"waiting for {name}: {why}" for name, why in obstacles.items()), sep="\n", flush=True)
        time.sleep(_POLL_S)
    _tell(cluster, with_sql)
    while True:
        for peer in cluster.peers:
            if not peer.running():
                print(f"{peer.name} has ended, and starts again: see {peer.log}", flush=True)
                peer.stop()
                time.sleep(_PAUSE_S)
                peer.start()
        time.sleep(_POLL_S)


def _obstacles(cluster: LocalCluster, with_sql: Collection[str]) -> dict[str, str]:
    """Why peers take no calls yet, by name. :raises ClusterFailed: one has ended."""
    found = {}
    for peer in cluster.peers:
        if not peer.running():
            raise ClusterFailed(f"{peer.name} does not come up: {_last_words(peer)}")
        if obstacle := _obstacle(peer, has_sql=peer.name in with_sql):
            found[peer.name] = obstacle
    return found


def _tell(cluster: LocalCluster, with_sql: Collection[str]) -> None:
    print_table(
        ("PEER", "SERVICE", "SQL", "LOG"),
        (
            (
                peer.name,
                peer.service_address,
                f"127.0.0.1:{peer.ports.sql}" if peer.name in with_sql else "",
                str(peer.log),
            )
            for peer in cluster.peers
        ),
    )
    print("the cluster is ready; Ctrl-C ends it", flush=True)


def _obstacle(peer: PeerProcess, *, has_sql: bool) -> str:
    try:
        with _DIRECT.open(f"http://127.0.0.1:{peer.ports.metrics}/readyz", timeout=_ANSWER_S):
            return "" if not has_sql or serves_sql(peer) else "its SQL port does not answer"
    except HTTPError as answer:
        return answer.read().decode().strip()
    except OSError:
        return "it does not answer"


def _last_words(peer: PeerProcess) -> str:
    lines = peer.log.read_text(errors="replace").splitlines()
    return lines[-1] if lines else f"see {peer.log}"


def read(path: Path) -> ClusterPlan:
    """What the file says, with ports that are free. :raises FileError:"""
    try:
        root = yaml.compose(path.read_text(), Loader=yaml.SafeLoader)
    except (OSError, UnicodeDecodeError) as problem:
        raise FileError(f"{path}: {getattr(problem, 'strerror', None) or problem}") from None
    except yaml.MarkedYAMLError as problem:
        mark = problem.problem_mark
        raise FileError(f"{path}:{mark.line + 1 if mark else 1}: {problem.problem}") from None
    return _Reader(path).cluster(root)


def _is_empty(node: yaml.Node) -> bool:
    """Whether nothing stands there, or ``~``, or ``null``."""
    return bool(node.tag == "tag:yaml.org,2002:null")


class _Reader:
    """Takes the nodes of a YAML file apart, which know their lines."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def cluster(self, root: yaml.Node | None) -> ClusterPlan:
        if root is None:
            raise FileError(f"{self._path}: is empty: name some `peers`")
        found = dict(self._fields(root, "the file"))
        for name, (key, _) in found.items():
            if name not in _FIELDS:
                raise self._error(key, f"{name!r} is none of {', '.join(_FIELDS)}")
        if "peers" not in found:
            raise self._error(root, "names no `peers`")
        shared = self._settings(found["settings"][1], "settings") if "settings" in found else {}
        peers = dict(self._fields(found["peers"][1], "peers"))
        if not peers:
            raise self._error(found["peers"][1], "`peers` names none")
        data = None
        if "data" in found and not _is_empty(found["data"][1]):
            data = Path(self._text(found["data"][1], "data")).expanduser()
        plans: dict[str, PeerPlan] = {}
        for (name, (key, node)), usual in zip(peers.items(), usual_ports(len(peers)), strict=True):
            given = {**shared, **self._settings(node, name)}
            plans[name] = self._peer(name, key, given, usual)
        self._check_ports(plans)
        return ClusterPlan(data, plans)

    def _peer(
        self, name: str, key: yaml.Node, given: Mapping[str, tuple[yaml.Node, str]], ports: PeerPorts
    ) -> PeerPlan:
        for setting, (_, text) in given.items():
            if setting in _PORTS:
                ports = replace(ports, **{_PORTS[setting]: int(text)})
        settings = {setting: text for setting, (_, text) in given.items() if setting not in _PORTS}
        try:
            check_setting("peer_id", name)
            has_sql = load({"peer_id": name, **settings}, {}).sql_enabled
        except (ValueError, ConfigError) as problem:
            raise self._error(key, f"{name}: {problem}") from None
        return PeerPlan(key.start_mark.line + 1, ports, settings, has_sql)

    def _settings(self, node: yaml.Node, where: str) -> dict[str, tuple[yaml.Node, str]]:
        """By name, each with its place."""
        settings = {}
        for name, (key, value) in self._fields(node, where):
            if name in _OWN:
                raise self._error(key, f"{where}.{name} follows from the file: leave it out")
            text = self._text(value, f"{where}.{name}")
            try:
                check_setting(name, text)
            except ValueError as problem:
                raise self._error(key, f"{where}.{name}: {problem}") from None
            settings[name] = key, text
        return settings

    def _check_ports(self, plans: Mapping[str, PeerPlan]) -> None:
        owners: dict[int, str] = {}
        for name, plan in plans.items():
            for setting, kind in _PORTS.items():
                port = getattr(plan.ports, kind)
                what = f"{name}: {setting} {port}"
                if not port:
                    raise FileError(f"{self._path}:{plan.line}: {what} is none: give one from 1 to 65535")
                if (other := owners.setdefault(port, what)) != what:
                    raise FileError(f"{self._path}:{plan.line}: {what} is also that of {other}: give another")
            if busy := taken([plan.ports]):
                raise FileError(
                    f"{self._path}:{plan.line}: {owners[busy[0]]} is in use by another program: end that, or "
                    "give another port"
                )

    def _fields(self, node: yaml.Node, where: str) -> Iterator[tuple[str, tuple[yaml.Node, yaml.Node]]]:
        """Each name with its own place and its value's; nothing stands for no fields."""
        if _is_empty(node):
            return
        if not isinstance(node, yaml.MappingNode):
            raise self._error(node, f"{where} must have fields, each as `name: value`")
        names = set()
        for key, value in node.value:
            name = self._text(key, where)
            if name in names:
                raise self._error(key, f"{where} has {name!r} twice")
            names.add(name)
            yield name, (key, value)

    def _text(self, node: yaml.Node, where: str) -> str:
        """As it is written; a list as its words between commas."""
        if isinstance(node, yaml.SequenceNode):
            return ",".join(self._text(each, where) for each in node.value)
        if not isinstance(node, yaml.ScalarNode):
            raise self._error(node, f"{where} must be one value, or a list")
        return str(node.value)

    def _error(self, node: yaml.Node, problem: str) -> FileError:
        return FileError(f"{self._path}:{node.start_mark.line + 1}: {problem}")
