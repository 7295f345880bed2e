"""Tests for parsing ``z4 up`` cluster files, and for errors that name the line and field."""

from dataclasses import astuple
from pathlib import Path

import pytest

from z4sql.cli import z4
from z4sql.cli.dev import up

EXAMPLE = Path(__file__).parents[3] / "examples" / "cluster.yaml"
CONTROLLERS = "artifact:\n  cluster:\n    controllers:\n"


@pytest.fixture(autouse=True)
def free(monkeypatch: pytest.MonkeyPatch) -> None:
    """Report all ports as free, so that other programs on the machine do not affect these tests."""
    monkeypatch.setattr(up, "find_busy_ports", lambda _ports: [])


def test_example_file_defines_three_peers_and_a_reader() -> None:
    plan = up.read(EXAMPLE)
    assert list(plan.peers) == ["peer1", "peer2", "peer3", "analyst"]
    assert plan.peers["analyst"].settings == {
        "cluster_name": "development",
        "fault_injection": "true",
        "tags": "reader",
    }
    assert (plan.peers["peer1"].ports.service, plan.peers["peer2"].ports.sql) == (6355, 3307)


def test_controllers_become_peers_and_fields_of_other_programs_are_ignored(tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("""
        settings: {election_timeout: 2s}
        artifact:
          cleanupOnFailure: true
          cluster:
            name: test
            controllers:
              - {address: 127.0.0.1, port: 35001, rest: 8001, metric: ":2200", wwwroot: /srv/pages}
              - {address: localhost, port: 35002}
          pool: {name: web, servers: [{address: 10.0.0.1, port: 80}]}
    """)
    peers = up.read(file).peers
    assert {name: astuple(peer.ports) for name, peer in peers.items()} == {
        "peer1": (8001, 35001, 3306, 2200),
        "peer2": (6455, 35002, 3307, 2113),
    }
    assert peers["peer2"].settings == {"cluster_name": "test", "election_timeout": "2s"}


def test_empty_values_are_unset_and_a_tilde_expands_to_the_home_directory(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    for nothing in ("", "~", "null  # data"):
        file.write_text(f"data: {nothing}\npeers:\n  a: {nothing}\n")
        plan = up.read(file)
        assert (plan.data, list(plan.peers)) == (None, ["a"])
    file.write_text("data: ~/data\npeers:\n  a:\n")
    assert up.read(file).data == Path.home() / "data"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", ": the file is empty"),
        ("peers: {a: {", ":1: expected the node content, but found '<stream end>'"),
        ("- a\n- b\n", ":1: the file must be a mapping"),
        ("data: d\n", ":1: missing field `peers`"),
        ("peers:\n", ":1: `peers` is empty"),
        ("peers: {a: }\npears: {}\n", ":2: unknown field 'pears'"),
        ("peers:\n  a:\n  b:\n  a:\n", ":4: peers has a duplicate key 'a'"),
        (
            "peers:\n  a:\n    sql_prot: 1\n",
            ":3: a.sql_prot: unknown setting 'sql_prot'; did you mean",
        ),
        ("peers:\n  a:\n    sql_port: many\n", ":3: a.sql_port: must be a port number from 0 to 65535"),
        ("settings:\n  join: x:1\npeers: {a: }\n", ":2: settings.join is set automatically"),
        ("peers:\n  a: {fault_injection: {x: y}}\n", ":2: a.fault_injection must be a scalar or a list"),
        ("peers:\n  a:\n  b: {sql_port: 3306}\n", ":3: b: sql_port 3306 conflicts with a: sql_port 3306"),
        ("peers:\n  a: {sql_port: 0}\n", ":2: a: sql_port 0 is invalid"),
        ("artifact:\n", ":1: missing field `cluster` in artifact"),
        ("artifact:\npeers: {a: }\n", ":2: `peers` cannot be combined with `artifact`"),
        (CONTROLLERS, ":3: artifact.cluster.controllers must be a list"),
        (CONTROLLERS + "    - prot: 1\n", ":4: artifact.cluster.controllers[0]: unknown field 'prot'"),
        (CONTROLLERS + "    - rest: http\n", ":4: artifact.cluster.controllers[0].rest: must be a port"),
        (CONTROLLERS + "    - address: 10.0.0.7\n", ":4: artifact.cluster.controllers[0].address: "),
        (CONTROLLERS + "    - port: 9\n    - rest: 9\n", ":5: peer2: service_port 9 conflicts with peer1"),
        ("peers:\n  a b:\n", ":2: a b: must be 1 to 255 bytes of printable characters without spaces"),
    ],
)
def test_invalid_file_error_names_the_line_and_field(
    text: str, problem: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(text)
    assert z4.main(["up", str(file)]) == 2
    reported = capsys.readouterr().err
    assert reported.startswith(f"z4 up: {file}{problem}") and reported.count("\n") == 1, reported


def test_port_in_use_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(up, "find_busy_ports", lambda ports: [ports[0].sql])
    file = tmp_path / "cluster.yaml"
    file.write_text("peers:\n  a:\n")
    with pytest.raises(up.FileError, match=":2: a: sql_port 3306 is in use by another program"):
        up.read(file)
