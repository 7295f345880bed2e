"""Tests for the messages and exit codes of `z4` and `z4t` on invalid usage and startup failures."""

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.cli.runner import run_cli
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli import z4
from z4sql.cli.base.connection import describe_clock_skew
from z4sql.cli.dev.local_cluster import free_ports
from z4sql.cli.z4t import make_parser
from z4sql.versions import RELEASE

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def run(module: str, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    clean = {key: value for key, value in os.environ.items() if not key.startswith("Z4_")}
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        env=clean | environment,
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
    )


def test_missing_peer_id_error_names_the_variable() -> None:
    done = run("z4sql.cli.z4", "server")
    assert done.returncode == 2
    assert "Z4_PEER_ID" in done.stderr and done.stderr.count("\n") == 1


@pytest.mark.parametrize("variable", ["Z4_SERVICE_PORT", "Z4_PEER_PORT", "Z4_METRICS_PORT", "Z4_SQL_PORT"])
def test_invalid_port_error_names_the_variable(variable: str) -> None:
    done = run("z4sql.cli.z4", "server", Z4_PEER_ID="peer1", **{variable: "70000"})
    assert done.returncode == 2
    assert variable in done.stderr and "65535" in done.stderr


def test_an_unknown_key_in_the_file_suggests_the_right_one(tmp_path: Path) -> None:
    file = tmp_path / "z4.toml"
    file.write_text('peer_idd = "peer1"\n')
    done = run("z4sql.cli.z4", "server", "--config", str(file))
    assert done.returncode == 2
    assert "did you mean 'peer_id'" in done.stderr


def serve(tmp_path: Path, **changed: str) -> list[str]:
    """Run a peer that is expected to fail at startup, and return the lines of its stderr."""
    ports = free_ports(1)[0]
    usual = {
        "Z4_PEER_ID": "peer1",
        "Z4_SERVICE_PORT": str(ports.service),
        "Z4_PEER_PORT": str(ports.peer),
        "Z4_PEER_ADVERTISE_ADDR": f"127.0.0.1:{ports.peer}",
        "Z4_SQL_PORT": "0",
        "Z4_METRICS_PORT": "0",
        "Z4_BOOTSTRAP_CLUSTER": "true",
        "Z4_DB_DATA_DIR": str(tmp_path / "db"),
        "Z4_PEER_DATA_DIR": str(tmp_path / "peer"),
    }
    done = run("z4sql.cli.z4", "server", **(usual | changed))
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    return done.stderr.splitlines()


@pytest.mark.parametrize("variable", ["Z4_SERVICE_PORT", "Z4_PEER_PORT", "Z4_METRICS_PORT"])
def test_port_in_use_error_names_the_variable(tmp_path: Path, variable: str) -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = str(holder.getsockname()[1])
        message = serve(tmp_path, **{variable: port})[-1]
    assert message.startswith(f"z4 server: {variable}: cannot listen on localhost:{port}"), message
    assert message.endswith("choose another port"), message


@pytest.mark.parametrize("variable", ["Z4_DB_DATA_DIR", "Z4_PEER_DATA_DIR"])
def test_directory_creation_error_names_the_variable(tmp_path: Path, variable: str) -> None:
    (tmp_path / "file").write_text("")
    message = serve(tmp_path, **{variable: str(tmp_path / "file" / "data")})[-1]
    assert message.startswith(f"z4 server: {variable}: ") and "Not a directory" in message, message


@pytest.mark.parametrize("program", ["z4", "z4t"])
def test_programs_print_their_version(program: str) -> None:
    assert run(f"z4sql.cli.{program}", "--version").stdout.startswith(f"{program} {RELEASE}\n")


@pytest.mark.parametrize(("module", "words"), [("z4sql.cli.z4t", ["status"]), ("z4sql.app", [])])
def test_forwarded_command_imports_no_further_library(module: str, words: list[str]) -> None:
    def list_imports(*arguments: str) -> set[str]:
        log = run(*arguments, "--help", PYTHONPROFILEIMPORTTIME="1").stderr
        return {line.rpartition("|")[2].strip() for line in log.splitlines()}

    direct = list_imports(module, *words)
    added = list_imports("z4sql.cli.z4", *(words or ["worker"])) - direct
    assert "argparse" in direct
    assert not [name for name in added if name.startswith(("structlog", "z4sql.server", "z4sql.access"))]
    assert len(added) < 20, added


def test_first_log_event_reports_the_version_and_data_directory(tmp_path: Path) -> None:
    (tmp_path / "peer").mkdir()
    (tmp_path / "db").write_text("")
    for new in (True, False):
        first = json.loads(serve(tmp_path)[0])
        assert (first["event"], first["version"], first["new"]) == ("peer_starting", RELEASE, new)
        assert first["election_timeout_s"] > first["heartbeat_interval_s"] == 0.1
        assert first["db_data_dir"] == str(tmp_path / "db")
        (tmp_path / "peer" / "CURRENT").write_text("")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["frobnicate"], "z4t: unknown command 'frobnicate'; see z4t --help"),
        (["add-peer"], "z4t add-peer: missing -p HOST:PORT; see z4t add-peer --help"),
        (["-p", "x:1", "add-peer"], "z4t add-peer: missing -id NAME; see z4t add-peer --help"),
        (["remove-peer"], "z4t remove-peer: missing -id NAME; see z4t remove-peer --help"),
    ],
)
def test_wrong_usage_of_z4t_exits_2_with_one_line(arguments: list[str], message: str) -> None:
    done = run_cli("z4t", *arguments)
    assert (done.returncode, done.stdout, done.stderr) == (2, "", message + "\n")


@pytest.mark.parametrize("program", ["z4", "z4t"])
def test_without_a_command_the_help_is_shown(program: str) -> None:
    done = run_cli(program)
    assert (done.returncode, done.stdout) == (2, "") and done.stderr.startswith(
        f"usage: {program} [OPTIONS] COMMAND ...\n"
    )


def test_misspelled_server_flag_suggests_the_correct_one() -> None:
    done = run_cli("z4", "server", "--peer-id", "peer1", "--sql-prot", "5")
    assert done.returncode == 2 and "unknown flag '--sql-prot', did you mean '--sql-port'" in done.stderr
    assert "choose from 'read', 'produce'" in run_cli("z4", "user", "add", "ada", "--role", "odd").stderr


def test_no_command_argument_shares_a_destination_with_a_global_flag() -> None:
    """No argument of a command is stored under the same name as a global flag.

    `z4t kv get KEY` once overwrote the value of `--key FILE` with its argument, which broke TLS.
    """

    def taken(parser: argparse.ArgumentParser, flags: dict[str, list[str]], path: str) -> Iterator[str]:
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for name, command in action.choices.items():
                    yield from taken(command, flags, f"{path} {name}")
            elif list(action.option_strings) != flags.get(action.dest, action.option_strings):
                yield f"{path} {action.dest}"

    parser = make_parser()
    flags = {action.dest: list(action.option_strings) for action in parser._actions if action.option_strings}
    assert list(taken(parser, flags, "z4t")) == []


def test_unreachable_peer_prints_one_line_and_exits_4() -> None:
    done = run("z4sql.cli.z4t", "-t", f"127.0.0.1:{free_ports(1)[0].service}", "info")
    assert done.returncode == 4
    assert done.stdout == "" and done.stderr.count("\n") == 1 and "cannot reach" in done.stderr


def test_peer_ignores_sighup_during_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A peer ignores a SIGHUP that arrives during startup, as when `systemctl reload` runs right after
    boot.
    """
    former, met = signal.getsignal(signal.SIGHUP), []
    monkeypatch.setattr(
        "z4sql.server.main.run", lambda _settings, **_: met.append(signal.getsignal(signal.SIGHUP)) or 0
    )
    try:
        assert z4.main(["server", "--peer-id", "peer1"]) == 0
    finally:
        signal.signal(signal.SIGHUP, former)
    assert met == [signal.SIG_IGN]


def test_peer_can_reload_its_settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    file, arguments = tmp_path / "z4.toml", []
    file.write_text('peer_id = "peer1"')
    monkeypatch.setattr(
        "z4sql.server.main.run", lambda _, read_settings: arguments.append(read_settings) or 0
    )
    former = signal.getsignal(signal.SIGHUP)
    try:
        assert z4.main(["server", "--config", str(file)]) == 0
    finally:
        signal.signal(signal.SIGHUP, former)
    assert not arguments[0]().debug_logging_enabled
    file.write_text('peer_id = "peer1"\ndebug_logging_enabled = true')
    assert arguments[0]().debug_logging_enabled


def test_produce_reports_lines_whose_tasks_would_expire_before_delivery(tmp_path: Path) -> None:
    path = tmp_path / "tasks.jsonl"
    path.write_text(
        '{"expire_at":"2020-01-01"}\n'
        '{"expire_at":"2099-01-01"}\n'
        '{"expire_at":"+1m","delay":"2m"}\n'
        '{"expire_at":"+2m","delay":"1m"}\n'
        '{"expire_at":"2020-01-02","deliver_at":"2020-01-01"}\n'
    )
    done = run_cli("z4t", "produce", str(path), "-ns", "late", "--dry-run")
    assert (done.returncode, done.stdout) == (0, "5 tasks would be created, 3 will expire before delivery\n")
    named = [line.split(": ")[2] for line in done.stderr.splitlines()]
    assert named == ["line 1", "line 3", "line 5"]
    assert "expire_at" in done.stderr


def test_local_clock_skew_is_reported() -> None:
    """The command line reports when the local clock differs from the cluster's clock.

    Relative times are computed from the local clock. If it is an hour behind, a one-hour pause would already
    be over.
    """
    now, hour = datetime.now(UTC), timedelta(hours=1)
    assert "is 1 h behind the cluster's" in describe_clock_skew(now, now + hour)
    assert "is 1 h ahead of the cluster's" in describe_clock_skew(now, now - hour)
    assert not describe_clock_skew(now, now) and not describe_clock_skew(now - hour, now - hour / 2), (
        "a slow response"
    )


def test_peer_starts_when_standard_streams_are_closed() -> None:
    """A peer can start with its standard input, output and error closed.

    The expected exit code 2 shows that the peer got as far as reporting a missing setting.
    """
    words = ["bash", "-c", 'exec "$@" <&- >&- 2>&-', "bash", sys.executable, "-m", "z4sql.cli.z4", "server"]
    clean = {key: value for key, value in os.environ.items() if not key.startswith("Z4_")}
    assert subprocess.run(words, env=clean, timeout=HANG_TIMEOUT_S, check=False).returncode == 2
