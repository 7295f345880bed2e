"""Tests for settings: precedence of flags, variables, file and defaults, and errors that name the source."""

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from raftcore import CoreConfig
from tests.waiting import HANG_TIMEOUT_S
from z4sql.server.config import (
    ConfigError,
    check_setting,
    data_directories,
    load,
    split_address,
    unknown_variables,
)
from z4sql.server.delivery.consumers.sessions import FAILOVER_RECONNECT_TIMEOUT_S, LONG_RECONNECT_TIMEOUT_S
from z4sql.server.rpc import forwarding


def test_no_valid_election_timeout_lets_a_consumer_outlast_its_session() -> None:
    """The configuration rejects Raft timeouts that are long enough to let two consumers run the same task.

    After a failover, a consumer that is still connected to the old leader must give up its tasks before the
    new leader releases them to other consumers. The consumer does not notice the failover while the old
    leader keeps responding. That can last for an election timeout plus a heartbeat interval after the old
    leader loses its quorum. Meanwhile, a peer with a much shorter election timeout can become the new leader
    almost immediately. A follower that relays the stream may need its keepalive to notice the end.
    """
    options = dict(forwarding._CHANNEL)
    relay_s = sum(int(str(options[f"grpc.keepalive_{name}_ms"])) for name in ("time", "timeout")) / 1000
    slack_s = FAILOVER_RECONNECT_TIMEOUT_S - LONG_RECONNECT_TIMEOUT_S - relay_s
    for name, share in (("election_timeout", 0.8), ("heartbeat_interval", 0.2)):
        with pytest.raises(ValueError, match="must be a duration from"):
            check_setting(name, f"{slack_s * share:.1f}s")


def test_default_raft_timeouts_equal_those_of_the_library() -> None:
    """`HostConfig.latency_allowance_s` would otherwise mistake the default for a slow network."""
    settings, core = load({"peer_id": "a"}, {}), CoreConfig()
    assert settings.election_timeout == timedelta(microseconds=core.election_timeout_us)
    assert settings.heartbeat_interval == timedelta(microseconds=core.heartbeat_interval_us)


def test_precedence_is_flags_then_variables_then_file_then_defaults(tmp_path: Path) -> None:
    file = tmp_path / "z4.toml"
    file.write_text('peer_id = "file"\nsql_port = 1\nservice_port = 2\nmetrics_port = 3\n')
    settings = load(
        {"config": file, "sql_port": "10", "peer_id": None}, {"Z4_SQL_PORT": "11", "Z4_SERVICE_PORT": "12"}
    )
    assert (settings.peer_id, settings.sql_port, settings.service_port) == ("file", 10, 12)
    assert (settings.metrics_port, settings.peer_port) == (3, 6356)


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("Z4_SQL_PORT", "http"),
        ("Z4_SQL_PREVIEW_ROWS", "2001"),
        ("Z4_SERVICE_PORT", "-1"),
        ("Z4_TLS_CLIENT_AUTH", "sometimes"),
        ("Z4_ACCESS_FILE", "nowhere"),
        pytest.param("Z4_ACCESS_FILE", "x" * 5_000, id="a file that the system refuses to look at"),
        ("Z4_TLS_CLIENT_AUTH", "required"),
        ("Z4_BOOTSTRAP_CLUSTER", "perhaps"),
        ("Z4_PEER_ADVERTISE_ADDR", "localhost"),
        ("Z4_PEER_ADVERTISE_ADDR", "::1:6356"),
        ("Z4_PEER_ID", "a b"),
        ("Z4_HEARTBEAT_INTERVAL", "0"),
        ("Z4_HEARTBEAT_INTERVAL", "334ms"),
        ("Z4_ELECTION_TIMEOUT", "299ms"),
        ("Z4_ELECTION_TIMEOUT", "5001ms"),
        pytest.param("Z4_ELECTION_TIMEOUT", "600", id="a number without a unit means seconds"),
        ("Z4_METRICS_HOST", "everywhere"),
        ("Z4_DISK_RESERVE", "a lot"),
        *(("Z4_DISK_RESERVE", size) for size in ("5%", "1.5", "1.5B", "1,5GB")),
        *((f"Z4_{name}", "~/z4") for name in ("DB_DATA_DIR", "PEER_DATA_DIR", "ARCHIVE_LOCATION")),
        ("Z4_HTTP_ORIGINS", "*"),
        ("Z4_HTTP_ORIGINS", "tools.example"),
        ("Z4_HTTP_ORIGINS", "https://tools.example/page"),
    ],
)
def test_a_bad_value_names_its_variable(variable: str, value: str) -> None:
    with pytest.raises(ConfigError, match=variable):
        load({}, {"Z4_PEER_ID": "p", variable: value})


def test_malformed_memory_size_is_not_reported_as_out_of_range() -> None:
    with pytest.raises(ConfigError, match="must be a size such as"):
        load({}, {"Z4_PEER_ID": "p", "Z4_MEMORY_BUDGET": "0,5GB"})


@pytest.mark.system
@pytest.mark.parametrize(
    ("command", "setting"),
    [("server", "ACCESS_FILE"), ("server", "PEER_DATA_DIR"), ("reset", "DB_DATA_DIR")],
)
def test_missing_permission_is_not_reported_as_a_missing_file(tmp_path, command, setting) -> None:
    (private := tmp_path / "private").mkdir(mode=0)
    # Root must give up the capabilities with which it ignores modes.
    prefix = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    done = subprocess.run(
        [*prefix, sys.executable, "-m", "z4sql.cli.z4", command],
        cwd=tmp_path,
        env=os.environ | {"Z4_PEER_ID": "p", f"Z4_{setting}": str(private / "name")},
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
    )
    private.chmod(0o700)
    assert setting in done.stderr and "Permission denied" in done.stderr, done.stderr


def test_space_separated_list_error_suggests_commas() -> None:
    with pytest.raises(ConfigError, match="separate multiple addresses"):
        load({}, {"Z4_PEER_ID": "p", "Z4_JOIN": "a:6356 b:6356", "Z4_INSECURE": "true"})


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("0", 0),
        ("4096", 4096),
        ("500MB", 500_000_000),
        ("2 GiB", 2 << 30),
        ("3g", 3_000_000_000),
        ("", None),
        ("4.1GB", 4_100_000_000),
        (".5 gib", 1 << 29),
    ],
)
def test_size_accepts_common_units(text: str, size_bytes: int | None) -> None:
    assert load({}, {"Z4_PEER_ID": "p", "Z4_DISK_RESERVE": text}).disk_reserve == size_bytes


def test_listeners_bind_loopback_unless_insecure_is_set() -> None:
    assert load({}, {"Z4_PEER_ID": "p"}).bind_host == "localhost"
    assert load({}, {"Z4_PEER_ID": "p", "Z4_INSECURE": "true"}).bind_host == "0.0.0.0"


def test_metrics_port_is_exposed_only_when_configured(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    names = ("ACCESS_FILE", "TLS_CERT_FILE", "TLS_KEY_FILE", "TLS_CA_FILE")
    guarded = {"Z4_PEER_ID": "p"} | {f"Z4_{name}": str(file) for name in names}
    assert load({}, guarded).bind_host == "0.0.0.0"
    assert load({}, guarded).metrics_bind_host == "localhost"
    assert load({}, guarded | {"Z4_METRICS_HOST": "::"}).metrics_bind_host == "::"
    open_to_all = {"Z4_PEER_ID": "p", "Z4_INSECURE": "true"}
    assert load({}, open_to_all).metrics_bind_host == "0.0.0.0"
    assert load({"metrics_host": "127.0.0.1"}, open_to_all).metrics_bind_host == "127.0.0.1"
    assert load({}, {"Z4_PEER_ID": "p"}).metrics_bind_host == "localhost"


def test_http_origins_are_parsed_and_normalized(tmp_path: Path) -> None:
    file = tmp_path / "z4.toml"
    file.write_text('peer_id = "p"\nhttp_origins = ["https://Tools.example", "http://[::1]:8000/"]\n')
    origins = ("https://tools.example", "http://[::1]:8000")
    assert load({"config": file}, {}).http_origins == origins
    assert load({}, {"Z4_PEER_ID": "p", "Z4_HTTP_ORIGINS": ", ".join(origins)}).http_origins == origins
    assert load({}, {"Z4_PEER_ID": "p"}).http_origins == ()


def test_archive_location_is_rejected_when_its_url_is_unsupported() -> None:
    for location in (
        "archive",
        "/var/archive",
        "file:///archive",
        "s3://bucket/path?region=x",
        "gs://bucket",
    ):
        assert load({"peer_id": "p"}, {"Z4_ARCHIVE_LOCATION": location}).archive_location == location
    for location in (
        "ftp://ann:hunter2@host/archive",
        "https://host/archive",
        "hdfs://host/a",
        "://a",
        "s3:/a",
        "s3://",
    ):
        with pytest.raises(ConfigError, match=r"Z4_ARCHIVE_LOCATION: .*unsupported URL") as caught:
            load({"peer_id": "p"}, {"Z4_ARCHIVE_LOCATION": location})
        assert "hunter2" not in str(caught.value)


def test_tags_are_words_or_keys_with_one_value(tmp_path: Path) -> None:
    file = tmp_path / "z4.toml"
    file.write_text('peer_id = "p"\ntags = ["zone=a", "reader"]\n')
    assert load({"config": file}, {}).tags == ("reader", "zone=a")
    assert load({}, {"Z4_PEER_ID": "p", "Z4_TAGS": "zone=a, reader,reader"}).tags == ("reader", "zone=a")
    assert load({}, {"Z4_PEER_ID": "p"}).tags == ()
    for wrong, problem in (("zone=a,zone=b", "duplicate tag zone"), ("two words", "invalid tag")):
        with pytest.raises(ConfigError, match=f"Z4_TAGS: .*{problem}"):
            load({"peer_id": "p"}, {"Z4_TAGS": wrong})


def test_fault_injection_and_access_file_are_mutually_exclusive(tmp_path: Path) -> None:
    access = tmp_path / "access.toml"
    access.write_text("")
    faulty = {"Z4_PEER_ID": "p", "Z4_FAULT_INJECTION": "true"}
    assert load({}, faulty).fault_injection
    with pytest.raises(ConfigError, match="only for test clusters"):
        load({}, {**faulty, "Z4_ACCESS_FILE": str(access)})


def test_reader_cannot_bootstrap_cluster() -> None:
    assert load({}, {"Z4_PEER_ID": "p", "Z4_TAGS": "reader,zone=a"}).is_reader
    with pytest.raises(ConfigError, match="a reader cannot form a cluster"):
        load({}, {"Z4_PEER_ID": "p", "Z4_TAGS": "reader", "Z4_BOOTSTRAP_CLUSTER": "true"})


def test_ipv6_addresses_are_supported() -> None:
    assert split_address("[::1]:80") == ("::1", 80)
    settings = load({}, {"Z4_PEER_ID": "p", "Z4_PEER_ADVERTISE_ADDR": "[fd00::1]:6356"})
    assert settings.advertised(6355) == "[fd00::1]:6355"


def _links(service: str, port: int) -> dict[str, str]:
    """Return the environment variables that Kubernetes sets in a pod for a service in its namespace."""
    name, url = service.upper().replace("-", "_"), f"tcp://10.0.0.7:{port}"
    linked = f"{name}_PORT_{port}_TCP"
    return {
        f"{name}_SERVICE_HOST": "10.0.0.7",
        f"{name}_SERVICE_PORT": str(port),
        f"{name}_SERVICE_PORT_MAIN": str(port),
        f"{name}_PORT": url,
        linked: url,
        f"{linked}_PROTO": "tcp",
        f"{linked}_PORT": str(port),
        f"{linked}_ADDR": "10.0.0.7",
    }


@pytest.mark.parametrize("service", ["z4", "z4-sql", "z4-peer", "z4-metrics", "z4-service", "z4-headless"])
def test_kubernetes_service_link_variables_are_ignored(service: str) -> None:
    linked = {"Z4_PEER_ID": "p"} | _links(service, 3306)
    assert load({}, linked) == load({}, {"Z4_PEER_ID": "p"})
    assert not unknown_variables(linked)
    # The pod's own variables override those of the links.
    for setting in ("service_port", "sql_port", "peer_port", "metrics_port"):
        provided = linked | {f"Z4_{setting.upper()}": "7000"}
        assert getattr(load({}, provided), setting) == 7000


def test_service_port_is_ignored_when_service_host_is_set() -> None:
    environment = {"Z4_PEER_ID": "p", "Z4_SERVICE_HOST": "10.0.0.7", "Z4_SERVICE_PORT": "3306"}
    assert load({}, environment).service_port == 6355


def test_unknown_variables_are_listed() -> None:
    provided = {"Z4_SQLPORT": "1", "Z4_QQQ": "1", "Z4_TOKEN": "t", "Z4_PEER_ID": "p", "PATH": "/"}
    assert unknown_variables(provided) == ["Z4_SQLPORT", "Z4_QQQ"]


@pytest.mark.parametrize(
    ("variable", "setting"),
    [
        ("Z4_DB_DATADIR", "Z4_DB_DATA_DIR"),
        ("Z4_DATA_DIR", "Z4_DB_DATA_DIR"),
        ("Z4_ACESS_FILE", "Z4_ACCESS_FILE"),
        ("Z4_access_file", "Z4_ACCESS_FILE"),
        ("Z4_ACCESS", "Z4_ACCESS_FILE"),
        ("Z4_TLS_CA", "Z4_TLS_CA_FILE"),
        ("Z4_JION", "Z4_JOIN"),
    ],
)
def test_variable_that_resembles_a_setting_is_refused(variable: str, setting: str) -> None:
    for read in (load, data_directories):
        with pytest.raises(ConfigError, match=f"^{variable} is not a setting, but resembles {setting}"):
            read({}, {"Z4_PEER_ID": "p", variable: "secret"})


def test_variables_of_other_programs_and_empty_ones_are_accepted() -> None:
    others = dict.fromkeys(("Z4_HOME", "Z4_IMAGE", "Z4_VERSION", "Z4_TOKEN_FILE", "Z4_PROFILER_ENABLED"), "1")
    assert load({}, {"Z4_PEER_ID": "p", "Z4_SQLPORT": "", **others}) == load({}, {"Z4_PEER_ID": "p"})


JOIN = "peer1.z4:6356, host2:6356,10.1.1.1:6356,127.0.0.1:6356,127.0.0.1:6456"


@pytest.mark.parametrize(
    ("peer_id", "port", "own"),
    [
        ("peer1", "6356", None),
        ("peer1", "7000", None),
        ("host2", "6456", "127.0.0.1:6456"),
        ("other", "6356", "127.0.0.1:6356"),
    ],
)
def test_peer_finds_its_own_address_in_join_list(peer_id: str, port: str, own: str | None) -> None:
    provided = {"Z4_PEER_ID": peer_id, "Z4_PEER_PORT": port, "Z4_JOIN": JOIN, "Z4_INSECURE": "true"}
    if own is None:
        with pytest.raises(ConfigError, match="Z4_PEER_ADVERTISE_ADDR is required"):
            load({}, provided)
        own = "elsewhere:1"
        provided["Z4_PEER_ADVERTISE_ADDR"] = own
    settings = load({}, provided)
    assert settings.peer_advertise_addr == own
    assert settings.join == tuple(JOIN.replace(" ", "").split(","))


def test_own_join_address_is_matched_by_peer_id_or_hostname(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("z4sql.server.config.gethostname", lambda: "Node-7.example")
    join = "z4-0.z4.default.svc:6356,node-7:6356,node-8:6356"
    open_to_all = {"Z4_INSECURE": "true", "Z4_JOIN": join}
    assert load({}, {"Z4_PEER_ID": "c"} | open_to_all).peer_advertise_addr == "node-7:6356"
    join = "z4-0.z4.default.svc:6356,z4-1.z4.default.svc:6356"
    settings = load({}, {"Z4_PEER_ID": "z4-1"} | open_to_all | {"Z4_JOIN": join})
    assert settings.advertised(6355) == "z4-1.z4.default.svc:6355"


@pytest.mark.parametrize(
    "wrong",
    [
        {"Z4_JOIN": "host1", "Z4_INSECURE": "true"},
        {"Z4_JOIN": "a:6356", "Z4_INSECURE": "true", "Z4_BOOTSTRAP_CLUSTER": "true"},
        {"Z4_JOIN": "a:6356,b:6356"},
    ],
)
def test_invalid_join_list_is_rejected(wrong: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="Z4_JOIN"):
        load({}, {"Z4_PEER_ID": "a"} | wrong)


def test_sql_durations_take_units_and_a_former_number_of_hours_is_rejected() -> None:
    settings = load({"peer_id": "p"}, {"Z4_SQL_IDLE_AFTER": "1h30m", "Z4_SQL_RECENT_WINDOW": "2d"})
    assert settings.sql_idle_after.total_seconds() == 5_400 and settings.sql_recent_window.days == 2
    for window in ("48", "90m", "0", "3651d"):
        with pytest.raises(ConfigError, match=r"Z4_SQL_RECENT_WINDOW.* whole hours"):
            load({"peer_id": "p"}, {"Z4_SQL_RECENT_WINDOW": window})
