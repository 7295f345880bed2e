"""Settings of one peer: flags over ``Z4_*`` variables over a TOML file over defaults."""

from __future__ import annotations

import argparse
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import timedelta
from difflib import get_close_matches
from ipaddress import ip_address
from pathlib import Path
from socket import AF_INET, AF_INET6, SOCK_DGRAM, gethostname, socket
from typing import Final

from z4sql.access.tls import TLS_CLIENTS, TlsFiles
from z4sql.times import parse_duration
from z4sql.urls import Redactor

PREFIX: Final = "Z4_"
_PEER_PORT: Final = 6356
_LOOPBACK: Final = "localhost"


class ConfigError(Exception):
    """A setting is missing or wrong; the message names its variable and the remedy."""


@dataclass(slots=True, frozen=True)
class Settings:
    """``docs/operations.md`` describes each one."""

    peer_id: str
    peer_advertise_addr: str = f"127.0.0.1:{_PEER_PORT}"
    join: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    """What this peer is, or has: words, and NAME=VALUE."""
    bootstrap_cluster: bool = False
    db_data_dir: Path = field(default=Path("z4data"))
    peer_data_dir: Path = field(default=Path("z4peer"))
    service_port: int = 6355
    peer_port: int = _PEER_PORT
    metrics_port: int = 2112
    sql_port: int = 3306
    sql_enabled: bool = True
    debug_logging_enabled: bool = False
    insecure: bool = False
    """Say aloud that anybody who reaches the listeners may use them; without it they bind loopback only."""
    access_file: Path | None = None
    tls_cert_file: Path | None = None
    tls_key_file: Path | None = None
    tls_ca_file: Path | None = None
    tls_client_ca_file: Path | None = None
    tls_clients: str = "none"
    """Whether programs at the service port show a certificate: none, optional or required."""
    sql_require_secure_transport: bool | None = None
    """None: if certificates are configured, require TLS except from loopback."""
    join_unauthenticated_peers: bool = False
    metrics_host: str = ""
    http_origins: tuple[str, ...] = ()
    cluster_name: str = ""
    faults: bool = False
    keys_max: int = 2 << 30
    """Bytes of all keys and values together."""
    disk_reserve: int | None = None
    """In bytes; None: by the size of the disk."""
    scrub_interval: timedelta = timedelta(days=1)
    rewrite_interval: timedelta = timedelta(days=7)

    @property
    def bind_host(self) -> str:
        """Beyond loopback only where callers are known and nobody listens in, or where asked for by name."""
        guarded = self.access_file is not None and self.tls is not None
        return "0.0.0.0" if self.insecure or guarded else _LOOPBACK  # noqa: S104 - see above

    @property
    def metrics_bind_host(self) -> str:
        """/metrics has neither TLS nor users, and names every namespace: loopback unless asked for."""
        return self.metrics_host or ("0.0.0.0" if self.insecure else _LOOPBACK)  # noqa: S104 - see above

    @property
    def tls(self) -> TlsFiles | None:
        if self.tls_cert_file is None or self.tls_key_file is None or self.tls_ca_file is None:
            return None
        return TlsFiles(self.tls_cert_file, self.tls_key_file, self.tls_ca_file)

    @property
    def is_reader(self) -> bool:
        """Whether this peer gets a copy of everything, and never votes."""
        return "reader" in self.tags

    @property
    def advertise_host(self) -> str:
        return split_address(self.peer_advertise_addr)[0]

    def advertised(self, port: int) -> str:
        """This peer's address for another of its ports."""
        host = self.advertise_host
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """(host, port) of ``host:port`` or ``[v6]:port``. :raises ValueError: when it is neither."""
    if len(address.split()) > 1:
        raise ValueError(f"{address!r} is not one HOST:PORT: write commas between several")
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"{address!r} is not HOST:PORT")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], int(port)
    if ":" in host:
        raise ValueError(f"{address!r}: write an IPv6 address in brackets")
    return host, int(port)


def _own_address(join: Sequence[str], peer_id: str, peer_port: int) -> str:
    """The address of ``join`` that is this peer's, told by its name or its machine's.

    :raises ValueError: none is, or more than one.
    """
    machine = gethostname().lower()
    names = {peer_id.lower(), machine, machine.partition(".")[0], "localhost"}
    found = []
    for address in join:
        host, port = split_address(address.lower())
        is_here = host in names or host.partition(".")[0] in names or _is_of_this_machine(host)
        if is_here and port == peer_port:
            found.append(address)
    if len(found) != 1:
        raise ValueError(f"{len(found)} of its addresses are called like this peer or its machine")
    return found[0]


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches ``host``."""
    return host == _LOOPBACK or host.startswith("127.") or host == "::1"


def _is_of_this_machine(host: str) -> bool:
    """Whether ``host`` is an IP address that can be bound here; a name is not looked up."""
    try:
        family = AF_INET6 if ip_address(host).version == 6 else AF_INET
        with socket(family, SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except (ValueError, OSError):
        return False
    return True


_ORIGIN: Final = re.compile(r"https?://([a-z0-9._-]+|\[[0-9a-f:.]+\])(:\d+)?")
_TRUE = frozenset({"1", "t", "true", "yes", "on"})
_FALSE = frozenset({"0", "f", "false", "no", "off"})


def _boolean(text: object) -> bool:
    if isinstance(text, bool):
        return text
    lowered = str(text).lower()
    if lowered in _TRUE:
        return True
    if lowered in _FALSE:
        return False
    raise ValueError("must be true or false")


def _certificates(text: object) -> str:
    if str(text) not in TLS_CLIENTS:
        raise ValueError("must be none, optional or required")
    return str(text)


def _port(text: object) -> int:
    if isinstance(text, bool) or not str(text).isdecimal() or int(str(text)) > 65535:
        raise ValueError("must be a port number from 0 to 65535")
    return int(str(text))


def _address(text: object) -> str:
    split_address(str(text))
    return str(text)


def _addresses(given: object) -> tuple[str, ...]:
    """In the order given, each once."""
    return tuple(dict.fromkeys(map(_address, _listed(given))))


def _name(text: object) -> str:
    name = str(text)
    if not name or len(name.encode()) > 255 or any(c.isspace() or not c.isprintable() for c in name):
        raise ValueError("must be 1 to 255 bytes of printable characters without spaces")
    return name


def _host(text: object) -> str:
    try:
        return str(ip_address(str(text)))
    except ValueError:
        raise ValueError("must be an address of this machine, such as 0.0.0.0, 127.0.0.1 or ::") from None


def _listed(given: object) -> list[str]:
    """A list of a file, or words between commas."""
    written = [str(one) for one in given] if isinstance(given, list) else str(given).split(",")
    return [one.strip() for one in written if one.strip()]


def _origins(given: object) -> tuple[str, ...]:
    """Of web pages, as browsers write them: small letters, and no port that goes without saying."""
    origins = tuple(one.lower().removesuffix("/") for one in _listed(given))
    for origin in origins:
        if not _ORIGIN.fullmatch(origin):
            raise ValueError(
                f"{origin!r} is no origin such as https://tools.example or http://localhost:8000"
            )
    return origins


_TAG: Final = re.compile(r"[a-z0-9._-]+(=[A-Za-z0-9._:/-]+)?")


def _tags(given: object) -> tuple[str, ...]:
    """In the order of their names, each of which has one value at most."""
    tags = sorted(set(_listed(given)))
    for tag in tags:
        if not _TAG.fullmatch(tag):
            raise ValueError(f"{tag!r} is no word such as reader, and no NAME=VALUE such as zone=a")
    names = [tag.partition("=")[0] for tag in tags]
    if twice := next((name for name in names if names.count(name) > 1), ""):
        raise ValueError(f"{twice} is given more than once")
    return tuple(tags)


_SIZE: Final = re.compile(r"(\d+)\s*([kmgt]?)(i?)b?", re.IGNORECASE)


def parse_size(text: object) -> int:
    """Return the number of bytes in a size such as ``500MB`` or ``2GiB``, or raise `ValueError`."""
    found = _SIZE.fullmatch(str(text).strip())
    if found is None or isinstance(text, bool):
        raise ValueError("must be a size such as 500MB or 2GiB; 0 for none")
    number, prefix, binary = found.groups()
    unit: int = (1024 if binary else 1000) ** " kmgt".index(prefix.lower() or " ")
    return int(number) * unit


def _duration(text: object) -> timedelta:
    return parse_duration(str(text))


def _existing_file(text: object) -> Path:
    path = Path(str(text))
    try:
        if not path.is_file():
            raise ValueError("is not a file")
        path.open("rb").close()
    except OSError as problem:
        raise ValueError(f"{problem.strerror}, for the user that runs this") from None
    return path


_READERS = {
    "peer_id": _name,
    "peer_advertise_addr": _address,
    "join": _addresses,
    "tags": _tags,
    "bootstrap_cluster": _boolean,
    "db_data_dir": lambda text: Path(str(text)),
    "peer_data_dir": lambda text: Path(str(text)),
    "service_port": _port,
    "peer_port": _port,
    "metrics_port": _port,
    "sql_port": _port,
    "sql_enabled": _boolean,
    "debug_logging_enabled": _boolean,
    "insecure": _boolean,
    "access_file": _existing_file,
    "tls_cert_file": _existing_file,
    "tls_key_file": _existing_file,
    "tls_ca_file": _existing_file,
    "tls_client_ca_file": _existing_file,
    "tls_clients": _certificates,
    "join_unauthenticated_peers": _boolean,
    "sql_require_secure_transport": _boolean,
    "metrics_host": _host,
    "http_origins": _origins,
    "cluster_name": lambda text: str(text).strip(),
    "faults": _boolean,
    "keys_max": parse_size,
    "disk_reserve": parse_size,
    "scrub_interval": _duration,
    "rewrite_interval": _duration,
}

_HELP = {
    "peer_id": "this peer's name in the cluster (required; must stay the same)",
    "peer_advertise_addr": "HOST:PORT where other peers reach this one's peer port",
    "join": "HOST:PORT,... of the peers, the same list for each: they form a cluster, or join theirs",
    "tags": "what this peer is, comma-separated words or NAME=VALUE: reader,zone=a",
    "bootstrap_cluster": "form a new cluster of one; ignored once the peer has state",
    "db_data_dir": "directory of the task store",
    "peer_data_dir": "directory of the replicated log",
    "service_port": "port of the gRPC service",
    "peer_port": "port for other peers",
    "metrics_port": "port of /metrics (0: any)",
    "sql_port": "port for MySQL clients (0: any)",
    "sql_enabled": "serve SQL; false saves the memory of its process",
    "debug_logging_enabled": "log at debug level",
    "insecure": "listen on every address although no credentials are configured",
    "access_file": "users, roles and tokens (see `z4 access`); without it everybody may do everything",
    "tls_cert_file": "this peer's certificate, PEM; shown to clients and to other peers",
    "tls_key_file": "its key, PEM",
    "tls_ca_file": "the authority that signs the peers' certificates, PEM",
    "tls_client_ca_file": "separate CA for client certificates, PEM; never trusted on the peer port",
    "tls_clients": "whether clients present a certificate: none, optional or required (default: none)",
    "join_unauthenticated_peers": "let a new peer join a cluster that still has 0.2.0 peers (default: false)",
    "sql_require_secure_transport": "reject MySQL logins without TLS (default with certificates: yes, "
    "except from loopback)",
    "cluster_name": "what people call this cluster; the console shows it",
    "http_origins": "origins of web pages that may call this peer, comma-separated: https://tools.example",
    "metrics_host": "address that /metrics binds; without it loopback, or every address if insecure",
    "keys_max": "room for the keys and values of `z4t kv`, such as 4GiB (default 2GiB)",
    "disk_reserve": "room that is kept free on each disk, such as 2GB; without it by the size of the disk",
    "scrub_interval": "time between checksum verifications of the state, or 0 for none (default: 1d)",
    "rewrite_interval": "time between rewrites that erase deleted data from disk, or 0 (default: 7d)",
    "faults": "let `z4t fault` make this peer sick, for tests of applications",
}


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add a flag for each setting, and ``--config FILE``."""
    parser.add_argument("--config", metavar="FILE", type=Path, help="a TOML file of settings")
    for setting in fields(Settings):
        flag = "--" + setting.name.replace("_", "-")
        explanation = f"{_HELP[setting.name]} [{PREFIX}{setting.name.upper()}]"
        if _READERS[setting.name] is _boolean:
            parser.add_argument(
                flag, nargs="?", const="true", metavar="true|false", dest=setting.name, help=explanation
            )
        else:
            parser.add_argument(flag, dest=setting.name, metavar="VALUE", help=explanation)


_LINK: Final = re.compile(r"(tcp|udp|sctp)://\S+:(\d+)")
_LINKED: Final = r"_SERVICE_(HOST|PORT(_\w+)?)|_PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?"
_OF_CLIENTS: Final = ("ENDPOINT", "TOKEN", "TOKEN_FILE")


def _is_link(variable: str, environment: Mapping[str, str]) -> bool:
    """Whether Kubernetes set the variable, to tell of a service whose name begins with z4.

    For a service NAME it sets NAME_SERVICE_HOST, NAME_SERVICE_PORT, and NAME_PORT=tcp://ADDRESS:PORT.
    """
    if _LINK.fullmatch(environment[variable]):
        return True
    for host in environment:
        service = host.removesuffix("_SERVICE_HOST")
        if service == host or not re.fullmatch(re.escape(service) + f"({_LINKED})", variable):
            continue
        link = _LINK.fullmatch(environment.get(f"{service}_PORT", ""))
        # Who gives the pod a port of its own overrides the one of the link.
        return variable != f"{service}_SERVICE_PORT" or link is None or link[2] == environment[variable]
    return False


def unknown_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Variables that look like settings and are none; for each the name that may be meant, or nothing."""
    known = [PREFIX + name.upper() for name in (*_READERS, *_OF_CLIENTS)]
    return {
        variable: next(iter(get_close_matches(variable, known, n=1)), "")
        for variable in environment
        if variable.startswith(PREFIX) and variable not in known and not _is_link(variable, environment)
    }


def check_setting(name: str, given: object) -> None:
    """:raises ValueError: there is no such setting, or it does not take what is given."""
    if name not in _READERS:
        raise ValueError(_unknown(name))
    try:
        _READERS[name](given)
    except ValueError as problem:
        raise ValueError(_redact(str(problem), given)) from None


def _redact(message: str, value: object) -> str:
    """Return ``message`` without the credentials of any URL in the value of a setting."""
    return Redactor([str(value), *_listed(value)]).redact(message)


def _unknown(name: str) -> str:
    near = get_close_matches(name, _READERS, n=1)
    hint = f"did you mean {near[0]!r}?" if near else f"known: {', '.join(_READERS)}"
    return f"unknown setting {name!r}; {hint}"


def load(flags: Mapping[str, object], environment: Mapping[str, str]) -> Settings:
    """Put the settings together.

    :raises ConfigError: naming the variable (or file key) at fault.
    """
    values = _given([setting.name for setting in fields(Settings)], flags, environment)
    if "peer_id" not in values:
        raise ConfigError(
            f"{PREFIX}PEER_ID is required: give this peer a name that stays the same, "
            f"for example {PREFIX}PEER_ID=peer1"
        )
    _check_tls(values)
    _settle_addresses(values)
    settings = Settings(**values)  # type: ignore[arg-type]  # each value was read by its own reader
    if settings.faults and (settings.access_file or settings.tls):
        raise ConfigError(
            f"{PREFIX}FAULTS is for tests, and peers with {PREFIX}ACCESS_FILE or certificates are not: leave "
            "out one or the other"
        )
    if settings.is_reader and settings.bootstrap_cluster:
        raise ConfigError(
            f"{PREFIX}TAGS and {PREFIX}BOOTSTRAP_CLUSTER exclude each other: a reader never votes, and forms "
            f"no cluster: give it {PREFIX}JOIN, or add it with `z4t add-peer`"
        )
    if settings.bind_host == _LOOPBACK and any(
        not is_loopback(split_address(address)[0]) for address in settings.join
    ):
        raise ConfigError(
            f"{PREFIX}JOIN names other machines, and without credentials only this one is listened to: set "
            f"{PREFIX}ACCESS_FILE and certificates, or {PREFIX}INSECURE=true"
        )
    return settings


def data_directories(flags: Mapping[str, object], environment: Mapping[str, str]) -> tuple[Path, Path]:
    """Where the state and the log are, whatever else is set, or missing. :raises ConfigError:"""
    names = ("db_data_dir", "peer_data_dir")
    given = _given(names, flags, environment)
    usual = {setting.name: setting.default for setting in fields(Settings)}
    state, log = (Path(str(given.get(name, usual[name]))) for name in names)
    return state, log


def _given(
    names: Iterable[str], flags: Mapping[str, object], environment: Mapping[str, str]
) -> dict[str, object]:
    """What is said of these settings, as they are read. :raises ConfigError:"""
    from_file = _read_file(flags.get("config"))
    own = {name: value for name, value in environment.items() if not _is_link(name, environment)}
    values: dict[str, object] = {}
    for name in names:
        variable = PREFIX + name.upper()
        for origin, raw in (
            (f"--{name.replace('_', '-')}", flags.get(name)),
            (variable, own.get(variable)),
            (f"{flags.get('config')}: {name}", from_file.get(name)),
        ):
            if raw is None or raw == "":
                continue
            try:
                values[name] = _READERS[name](raw)
            except ValueError as problem:
                reason = _redact(f"{raw!r}: {problem}", raw)
                raise ConfigError(f"{_named(origin, variable)}: {reason}") from None
            break
    return values


def _settle_addresses(values: dict[str, object]) -> None:
    """Find this peer's own address in the list that all peers are given."""
    join = values.get("join")
    if not isinstance(join, tuple) or not join:
        return
    if values.get("bootstrap_cluster"):
        raise ConfigError(
            f"{PREFIX}BOOTSTRAP_CLUSTER and {PREFIX}JOIN exclude each other: peers that are given the latter "
            "form a cluster by themselves"
        )
    if "peer_advertise_addr" in values:
        return
    peer_id, peer_port = str(values["peer_id"]), _port(values.get("peer_port", _PEER_PORT))
    try:
        values["peer_advertise_addr"] = _own_address(join, peer_id, peer_port)
    except ValueError as problem:
        raise ConfigError(
            f"{PREFIX}PEER_ADVERTISE_ADDR is required: {PREFIX}JOIN does not tell this peer's; {problem}"
        ) from None


def without_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return ``environment`` without z4's variables, for a child process that has its own settings."""
    return {key: value for key, value in environment.items() if not key.startswith(PREFIX)}


_TLS_FILES = ("tls_cert_file", "tls_key_file", "tls_ca_file")


def _check_tls(values: Mapping[str, object]) -> None:
    missing = [name for name in _TLS_FILES if name not in values]
    if missing and len(missing) < len(_TLS_FILES):
        raise ConfigError(
            f"{PREFIX}{missing[0].upper()} is missing: TLS takes certificate, key and authority"
        )
    if "tls_client_ca_file" in values and values.get("tls_clients", "none") == "none":
        raise ConfigError(
            f"{PREFIX}TLS_CLIENT_CA_FILE has no effect unless {PREFIX}TLS_CLIENTS is optional or required"
        )
    for name, without in (("sql_require_secure_transport", False), ("tls_clients", "none")):
        if missing and values.get(name, without) != without:
            raise ConfigError(
                f"{PREFIX}{name.upper()} needs TLS: "
                f"set {PREFIX}TLS_CERT_FILE, {PREFIX}TLS_KEY_FILE and {PREFIX}TLS_CA_FILE"
            )


def _named(origin: str, variable: str) -> str:
    return origin if origin == variable else f"{origin} ({variable})"


def _read_file(path: object) -> dict[str, object]:
    if path is None:
        return {}
    try:
        with Path(str(path)).open("rb") as file:
            content = tomllib.load(file)
    except OSError as problem:
        raise ConfigError(f"{path}: {problem.strerror}") from None
    except tomllib.TOMLDecodeError as problem:
        raise ConfigError(f"{path}: {problem}") from None
    for key in content:
        if key not in _READERS:
            raise ConfigError(f"{path}: {_unknown(key)}")
    return content
