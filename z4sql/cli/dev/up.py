"""Implements ``z4 up FILE``, which runs a cluster on the local machine until the command is interrupted.

The command is intended for development and for testing applications. FILE is a YAML file that describes the
cluster, and `examples/cluster.yaml` shows all supported fields.

The command also accepts configuration files that were written for Rocinante, a server that is separate from
z4. Those files call each peer a *controller*, and list the peers under ``artifact.cluster.controllers``.
"""

import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from z4sql.cli.base.output import print_table
from z4sql.cli.dev.local_cluster import (
    LocalCluster,
    PeerPorts,
    PeerProcess,
    default_ports,
    find_busy_ports,
    is_serving_sql,
)
from z4sql.server.config import PREFIX, ConfigError, check_setting, is_loopback, load
from z4sql.testing import ClusterFailed
from z4sql.user_files import read_text

_FIELDS: Final = ("data", "settings", "peers", "artifact")
_DERIVED_SETTINGS: Final = (
    "peer_id",
    "peer_advertise_addr",
    "join",
    "bootstrap_cluster",
    "db_data_dir",
    "peer_data_dir",
)
"""Settings that ``z4 up`` derives itself, so the file must not specify them."""
_PORTS: Final = {"service_port": "service", "peer_port": "peer", "sql_port": "sql", "metrics_port": "metrics"}
_CONTROLLER_PORTS: Final = {"port": "peer_port", "rest": "service_port", "metric": "metrics_port"}
"""Maps each port field of an entry in ``artifact.cluster.controllers`` to the corresponding setting."""
_CONTROLLER_FIELDS: Final = ("address", *_CONTROLLER_PORTS, "wwwroot")
_POLL_S: Final = 0.2
_QUIET_STARTUP_S: Final = 10.0
"""How long the cluster may take to start before ``z4 up`` prints what it is waiting for, in seconds."""
_RESTART_DELAY_S: Final = 1.0
"""Delay before restarting a peer that has exited, in seconds."""


class FileError(Exception):
    """The cluster file is invalid. The message gives the file, line, field and remedy."""


@dataclass(slots=True, frozen=True)
class PeerPlan:
    """One peer's configuration from the cluster file.

    `line` is the line number of the peer's entry, and `settings` holds the unparsed values of its settings.
    """

    line: int
    ports: PeerPorts
    settings: Mapping[str, str]
    has_sql: bool = True


@dataclass(slots=True, frozen=True)
class ClusterPlan:
    """A parsed cluster file. If `data` is None, the cluster uses a temporary directory."""

    data: Path | None = None
    peers: Mapping[str, PeerPlan] = field(default_factory=dict)


def run(path: Path) -> int:
    """Run the cluster that the file at `path` describes until a signal stops it.

    Returns:
        The exit code: 0 after a signal, 1 if the cluster failed to start, and 2 if the file is invalid.
    """
    try:
        plan = read(path)
    except FileError as problem:
        print(f"z4 up: {problem}", file=sys.stderr)
        return 2

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    with ExitStack() as stack:
        directory = plan.data
        if directory is None:
            temporary = tempfile.TemporaryDirectory(prefix="z4-up-", ignore_cleanup_errors=True)
            directory = Path(stack.enter_context(temporary))

        cluster = stack.enter_context(LocalCluster(directory, []))
        cluster.peers = [_create_process(name, peer, directory / name) for name, peer in plan.peers.items()]
        with_sql = {name for name, peer in plan.peers.items() if peer.has_sql}

        try:
            _supervise(cluster, with_sql)
        except ClusterFailed as problem:
            print(f"z4 up: {problem}", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            # The terminal may have been closed.
            with suppress(OSError):
                print("\nstopping the cluster", flush=True)
        finally:
            # A second signal must not interrupt the shutdown of the peers.
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)
    return 0


def _create_process(name: str, plan: PeerPlan, directory: Path) -> PeerProcess:
    peer = PeerProcess(name, plan.ports, directory, bootstrap=False)
    peer.exits_with_parent = True
    peer.environment |= {PREFIX + setting.upper(): text for setting, text in plan.settings.items()}
    return peer


def _supervise(cluster: LocalCluster, with_sql: Collection[str]) -> None:
    """Start the peers and restart any that exit, until interrupted.

    Raises:
        ClusterFailed: If a peer exits before the cluster is first ready.
    """
    cluster.start_joining()
    _wait_until_ready(cluster, with_sql)
    _print_peers(cluster, with_sql)

    while True:
        for peer in cluster.peers:
            if not peer.is_running():
                print(f"{peer.name} exited and is being restarted: see {peer.log}", flush=True)
                peer.stop()
                time.sleep(_RESTART_DELAY_S)
                peer.start()
        time.sleep(_POLL_S)


def _wait_until_ready(cluster: LocalCluster, with_sql: Collection[str]) -> None:
    """Wait until all peers are ready. If that takes long, print the obstacles whenever they change."""
    report_at_s = time.monotonic() + _QUIET_STARTUP_S
    reported: dict[str, str] = {}
    while obstacles := _check_peers(cluster, with_sql):
        if obstacles != reported and time.monotonic() > report_at_s:
            reported = obstacles
            lines = [f"waiting for {name}: {reason}" for name, reason in obstacles.items()]
            print("\n".join(lines), flush=True)
        time.sleep(_POLL_S)


def _check_peers(cluster: LocalCluster, with_sql: Collection[str]) -> dict[str, str]:
    """Return the reason why each peer is not ready yet, by name. Ready peers are omitted.

    Raises:
        ClusterFailed: If a peer has exited.
    """
    obstacles: dict[str, str] = {}
    for peer in cluster.peers:
        if not peer.is_running():
            raise ClusterFailed(f"{peer.name} failed to start: {_read_last_log_line(peer)}")

        if obstacle := peer.check_ready():
            obstacles[peer.name] = obstacle
        elif peer.name in with_sql and not is_serving_sql(peer.ports.sql):
            obstacles[peer.name] = "its SQL port is not responding"
    return obstacles


def _print_peers(cluster: LocalCluster, with_sql: Collection[str]) -> None:
    rows: list[tuple[str, ...]] = []
    for peer in cluster.peers:
        sql_address = f"127.0.0.1:{peer.ports.sql}" if peer.name in with_sql else ""
        rows.append((peer.name, peer.service_address, sql_address, str(peer.log)))

    print_table(("PEER", "SERVICE", "SQL", "LOG"), rows)
    print("the cluster is ready; press Ctrl-C to stop it", flush=True)


def _read_last_log_line(peer: PeerProcess) -> str:
    lines = peer.log.read_text(errors="replace").splitlines()
    return lines[-1] if lines else f"see {peer.log}"


def read(path: Path) -> ClusterPlan:
    """Parse and validate a cluster file.

    Raises:
        FileError: If the file is unreadable or invalid, or one of its ports is in use.
    """
    try:
        root = yaml.compose(read_text(path), Loader=yaml.SafeLoader)
    except OSError as problem:
        raise FileError(f"{path}: {problem.strerror}") from None
    except yaml.reader.ReaderError as problem:
        raise FileError(f"{path}: {problem.reason}; save it as UTF-8 text") from None
    except yaml.MarkedYAMLError as problem:
        mark = problem.problem_mark
        line = mark.line + 1 if mark else 1
        raise FileError(f"{path}:{line}: {problem.problem}") from None
    return _Reader(path).cluster(root)


def _is_empty(node: yaml.Node) -> bool:
    """Return True if a YAML node is null, that is, empty, ``~`` or ``null``."""
    return bool(node.tag == "tag:yaml.org,2002:null")


class _Entry(NamedTuple):
    """An entry of a YAML mapping."""

    key: yaml.Node
    value: yaml.Node


class _PeerEntry(NamedTuple):
    """A peer in the file: the node whose line number error messages give, and the peer's settings."""

    node: yaml.Node
    settings: dict[str, str]


class _Reader:
    """A parser for the cluster file. It works on YAML nodes, so that errors can give line numbers."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def cluster(self, root: yaml.Node | None) -> ClusterPlan:
        """Convert the root node to a plan, and raise `FileError` if the file is invalid."""
        if root is None:
            raise FileError(f"{self._path}: the file is empty; define at least one peer under `peers`")

        sections = dict(self._fields(root, "the file"))
        for name, section in sections.items():
            if name not in _FIELDS:
                raise self._error(section.key, f"unknown field {name!r} (valid: {', '.join(_FIELDS)})")

        shared: dict[str, str] = {}
        if "settings" in sections:
            shared = self._settings(sections["settings"].value, "settings")

        if "artifact" in sections and "peers" in sections:
            raise self._error(sections["peers"].key, "`peers` cannot be combined with `artifact`; remove one")
        if "artifact" in sections:
            peers = self._controllers(self._require(sections["artifact"].value, "cluster", "artifact"))
        else:
            peers = self._peers(self._require(root, "peers", "the file"))

        data: Path | None = None
        if "data" in sections and not _is_empty(sections["data"].value):
            data = Path(self._text(sections["data"].value, "data")).expanduser()

        # A peer's own settings override the shared ones, and its default ports depend on its position.
        plans: dict[str, PeerPlan] = {}
        for (name, peer), ports in zip(peers.items(), default_ports(len(peers)), strict=True):
            plans[name] = self._peer(name, peer.node, shared | peer.settings, ports)
        self._check_ports(plans)
        return ClusterPlan(data, plans)

    def _peers(self, node: yaml.Node) -> dict[str, _PeerEntry]:
        """Parse the ``peers`` section of the file, and return the peers by name."""
        peers: dict[str, _PeerEntry] = {}
        for name, entry in self._fields(node, "peers"):
            peers[name] = _PeerEntry(entry.key, self._settings(entry.value, name))

        if not peers:
            raise self._error(node, "`peers` is empty; define at least one peer")
        return peers

    def _controllers(self, cluster: yaml.Node) -> dict[str, _PeerEntry]:
        """Parse the ``artifact.cluster`` section, in which a Rocinante file lists its peers as controllers.

        Return the peers by name. Controllers have no names, so they are named ``peer1``, ``peer2`` and so on.
        """
        where = "artifact.cluster"
        controllers = self._require(cluster, "controllers", where)
        if not isinstance(controllers, yaml.SequenceNode) or not controllers.value:
            raise self._error(controllers, f"{where}.controllers must be a list with at least one entry")

        shared: dict[str, str] = {}
        fields = dict(self._fields(cluster, where))
        if "name" in fields:
            shared["cluster_name"] = self._text(fields["name"].value, f"{where}.name")

        peers: dict[str, _PeerEntry] = {}
        for index, node in enumerate(controllers.value):
            ports = self._controller_ports(node, f"{where}.controllers[{index}]")
            peers[f"peer{index + 1}"] = _PeerEntry(node, shared | ports)
        return peers

    def _controller_ports(self, node: yaml.Node, where: str) -> dict[str, str]:
        """Validate one peer's entry in ``artifact.cluster.controllers``, and return the ports that it sets.

        The result maps the name of each z4 port setting to its value. `where` is the path of the entry in the
        file, for use in error messages.
        """
        ports = {}
        for name, (key, value) in self._fields(node, where):
            if name not in _CONTROLLER_FIELDS:
                raise self._error(
                    key, f"{where}: unknown field {name!r} (valid: {', '.join(_CONTROLLER_FIELDS)})"
                )

            text = self._text(value, f"{where}.{name}")
            if name == "address" and not is_loopback(text) and text != "0.0.0.0":  # noqa: S104 - not bound
                raise self._error(
                    key,
                    f"{where}.address: must be a loopback address such as 127.0.0.1, because `z4 up` runs "
                    "all peers on this machine",
                )

            if setting := _CONTROLLER_PORTS.get(name):
                # The metrics port is written as a bind address, such as ":2112".
                ports[setting] = text.rpartition(":")[2]
                self._check_setting(key, f"{where}.{name}", setting, ports[setting])
        return ports

    def _peer(self, name: str, key: yaml.Node, texts: Mapping[str, str], ports: PeerPorts) -> PeerPlan:
        settings: dict[str, str] = {}
        for setting, text in texts.items():
            if setting in _PORTS:
                ports = replace(ports, **{_PORTS[setting]: int(text)})
            else:
                settings[setting] = text

        try:
            check_setting("peer_id", name)
            has_sql = load({"peer_id": name, **settings}, {}).sql_enabled
        except (ValueError, ConfigError) as problem:
            raise self._error(key, f"{name}: {problem}") from None
        return PeerPlan(key.start_mark.line + 1, ports, settings, has_sql)

    def _settings(self, node: yaml.Node, where: str) -> dict[str, str]:
        """Validate a YAML mapping of peer settings, and return it as a dictionary of strings.

        `where` is the name of the section that holds the settings, for use in error messages.
        """
        settings = {}
        for name, (key, value) in self._fields(node, where):
            if name in _DERIVED_SETTINGS:
                raise self._error(key, f"{where}.{name} is set automatically; remove it")
            settings[name] = self._text(value, f"{where}.{name}")
            self._check_setting(key, f"{where}.{name}", name, settings[name])
        return settings

    def _check_setting(self, key: yaml.Node, where: str, setting: str, text: str) -> None:
        try:
            check_setting(setting, text)
        except ValueError as problem:
            raise self._error(key, f"{where}: {problem}") from None

    def _check_ports(self, plans: Mapping[str, PeerPlan]) -> None:
        """Raise `FileError` if a port is 0, is assigned twice or is in use."""
        owners: dict[int, str] = {}
        for name, plan in plans.items():
            location = f"{self._path}:{plan.line}"
            for setting, kind in _PORTS.items():
                port = getattr(plan.ports, kind)
                label = f"{name}: {setting} {port}"
                if not port:
                    raise FileError(f"{location}: {label} is invalid; use a port from 1 to 65535")
                if port in owners:
                    raise FileError(f"{location}: {label} conflicts with {owners[port]}; use another port")
                owners[port] = label

            if busy := find_busy_ports([plan.ports]):
                raise FileError(
                    f"{location}: {owners[busy[0]]} is in use by another program; "
                    "stop that program or use another port"
                )

    def _fields(self, node: yaml.Node, where: str) -> Iterator[tuple[str, _Entry]]:
        """Yield the name and the nodes of each entry of a mapping. A null node has no entries."""
        if _is_empty(node):
            return
        if not isinstance(node, yaml.MappingNode):
            raise self._error(node, f"{where} must be a mapping of `name: value` entries")

        names = set()
        for key, value in node.value:
            name = self._text(key, where)
            if name in names:
                raise self._error(key, f"{where} has a duplicate key {name!r}")
            names.add(name)
            yield name, _Entry(key, value)

    def _require(self, node: yaml.Node, name: str, where: str) -> yaml.Node:
        """Return the value of the field `name` in a mapping, or raise `FileError` if it is missing."""
        entry = dict(self._fields(node, where)).get(name)
        if entry is None:
            raise self._error(node, f"missing field `{name}` in {where}")
        return entry.value

    def _text(self, node: yaml.Node, where: str) -> str:
        """Return a scalar as it is written in the file, or a list's items joined with commas."""
        if isinstance(node, yaml.SequenceNode):
            return ",".join(self._text(each, where) for each in node.value)
        if not isinstance(node, yaml.ScalarNode):
            raise self._error(node, f"{where} must be a scalar or a list")
        return str(node.value)

    def _error(self, node: yaml.Node, problem: str) -> FileError:
        return FileError(f"{self._path}:{node.start_mark.line + 1}: {problem}")
