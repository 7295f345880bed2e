"""Tests that both sides of a TLS connection report it when one side's certificate has expired."""

import asyncio
import datetime
import ssl
from functools import partial
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from h2rpc.listener import ALPN
from raftcore import JobGuard
from tests.cli.runner import run_cli
from tests.raftcore.transport.endpoints import heartbeat, station
from tests.waiting import until
from z4sql.access import certificates
from z4sql.access.tls import TlsFiles, client_contexts, server_context
from z4sql.server.main import _on_fault


@pytest.fixture
def ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TlsFiles:
    monkeypatch.setattr(certificates, "_SKEW", datetime.timedelta(days=3))
    monkeypatch.setattr(certificates, "_DAYS", -1)
    certificates.create_certificates(tmp_path, ["peer2"], ["127.0.0.1"])
    return TlsFiles(tmp_path / "peer2.crt", tmp_path / "peer2.key", tmp_path / "ca.crt")


async def test_peers_and_z4t_report_an_expired_certificate(ended: TlsFiles) -> None:
    context = server_context(ended, clients="required", alpn=ALPN[:1])
    trusting = client_contexts(ended, alpn=ALPN[:1])
    whose = "the certificate of CN=peer2 expired at "
    async with (
        station("c", "peer1", client_tls=trusting) as (one, own, _),
        station("c", "peer2", server_tls=context) as (_, _, address),
    ):
        with capture_logs() as logs:
            for attempts in range(1, 5):
                one.send(address, heartbeat(attempts))
                one.flush()
                await until(lambda attempts=attempts: len(own.lost) >= attempts)
        (reported,) = [each for each in logs if each["event"] == "certificate_rejected"]
        assert reported["address"] == address
        assert whose in reported["reason"]
        rejected = await asyncio.to_thread(run_cli, "z4t", "--ca", ended.ca, "-t", address, "info")
    assert f"cannot verify the certificate of {address}: {whose}" in rejected.stderr
    arguments = ("--ca", ended.ca, "--cert", ended.certificate, "--key", ended.key, "-t", address)
    rejected = await asyncio.to_thread(run_cli, "z4t", *arguments, "info")
    assert rejected.stderr.startswith(f"z4t: --cert {ended.certificate}: {whose}")


async def test_z4t_explains_an_unknown_ca_and_a_wrong_name(tmp_path: Path) -> None:
    for name in ("ours", "other"):
        certificates.create_certificates(tmp_path / name, ["peer2"], ["z4.example"])
    files = TlsFiles(*(tmp_path / "ours" / name for name in ("peer2.crt", "peer2.key", "ca.crt")))
    context = server_context(files, clients="required", alpn=ALPN[:1])
    async with station("c", "peer2", server_tls=context) as (_, _, address):
        for name, text in (("ours", "is valid only for: "), ("other", "pass its CA certificate with --ca")):
            ca = tmp_path / name / "ca.crt"
            rejected = await asyncio.to_thread(run_cli, "z4t", "--ca", ca, "-t", address, "info")
            assert rejected.returncode == 4 and text in rejected.stderr, rejected.stderr


def test_loop_exception_handler_suppresses_only_unretrieved_tls_errors() -> None:
    logged: list[object] = []

    class Loop(asyncio.SelectorEventLoop):
        def default_exception_handler(self, context: dict[str, object]) -> None:
            logged.append(context.get("exception"))

    loop, fault = Loop(), ValueError("a defect")
    loop.set_exception_handler(partial(_on_fault, JobGuard("event loop", OSError)))
    reset = ConnectionResetError()
    with capture_logs() as events:
        for problem in (ssl.SSLError("certificate has expired"), reset, fault):
            future = loop.create_future()
            future.set_exception(problem)
            del future
    loop.close()
    assert logged == [reset]
    assert [event["exc_info"] for event in events] == [fault]


@pytest.mark.parametrize("flag", ["--cert", "--key"])
def test_z4t_rejects_a_client_certificate_without_tls(ended: TlsFiles, flag: str) -> None:
    rejected = run_cli("z4t", flag, ended.certificate, "-t", "127.0.0.1:1", "info")
    assert rejected.returncode == 2 and "--ca" in rejected.stderr
