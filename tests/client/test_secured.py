"""Tests for the client and z4t against a peer that requires tokens and TLS."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.client.secured_peer import TOKENS, Secured, secured  # noqa: F401 - a fixture
from tests.waiting import EXPIRING_TIMEOUT_S, HANG_TIMEOUT_S, UNREACHED_TIMEOUT_S, until
from z4sql.access.certificates import create_certificates
from z4sql.access.users import new_token, token_hash
from z4sql.app import App
from z4sql.cli import z4t
from z4sql.client import (
    AccessDenied,
    AsyncClient,
    Client,
    NewTask,
    Outcome,
    Tls,
    TokenFile,
    Unavailable,
    Worker,
)
from z4sql.client.connections.connection import ClusterConnection

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def create_client(secured: Secured, name: str) -> Client:  # noqa: F811
    return Client(secured.address, token=TOKENS[name], tls=Tls(secured.ca))


def _lacks_role(error: AccessDenied) -> bool:
    return error.reason == "ROLE_REQUIRED"


async def test_clients_read_the_environment_unless_arguments_override_it(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "token").write_text(TOKENS["producer"])
    monkeypatch.setenv("Z4_ENDPOINT", f"127.0.0.1:1, {secured.address}")
    monkeypatch.setenv("Z4_TLS_CA_FILE", str(secured.ca))
    monkeypatch.setenv("Z4_TOKEN_FILE", str(tmp_path / "token"))
    async with AsyncClient(rpc_timeout=HANG_TIMEOUT_S) as async_client:
        await async_client.create("environment")
    monkeypatch.setenv("Z4_TOKEN", TOKENS["consumer"])
    with Client(rpc_timeout=HANG_TIMEOUT_S) as client, pytest.raises(AccessDenied, check=_lacks_role):
        client.create("environment")
    with Client(rpc_timeout=HANG_TIMEOUT_S, token=TOKENS["producer"]) as client:
        client.create("environment")


def test_producer_and_consumer_roles_allow_only_their_own_calls(secured: Secured) -> None:  # noqa: F811
    with create_client(secured, "producer") as producer, create_client(secured, "consumer") as consumer:
        task_id = producer.create("mail")
        with consumer.consume("mail", limit=1) as deliveries:
            for delivery in deliveries:
                assert delivery.task.id == task_id
                outcome = delivery.ack()
                assert outcome is Outcome.DONE

        with pytest.raises(AccessDenied, check=_lacks_role), producer.consume("mail"):
            pass
        with pytest.raises(AccessDenied, check=_lacks_role):
            consumer.create("mail")


async def test_client_reloads_a_replaced_ca_certificate(secured: Secured, tmp_path: Path) -> None:  # noqa: F811
    create_certificates(tmp_path, ["another"], ["localhost"])
    ca = tmp_path / "ca.crt"
    async with AsyncClient(
        secured.address, rpc_timeout=HANG_TIMEOUT_S, token=TOKENS["root"], tls=Tls(ca)
    ) as client:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await client.cluster_info()
        shutil.copy(secured.ca, ca)
        assert (await client.cluster_info()).server_id == "peer1"


async def test_consumer_reconnects_with_the_new_token_from_its_file(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    former, new, ended = TOKENS["renewed"], new_token(), asyncio.Event()
    file, lost = tmp_path / "token", ClusterConnection.on_call_failed

    def record_failure(*args: Any, **kwargs: Any) -> bool:
        ended.set()
        return lost(*args, **kwargs)

    monkeypatch.setattr(ClusterConnection, "on_call_failed", record_failure)
    file.write_text(f"{former}\n")
    tls = Tls(secured.ca)
    async with (
        AsyncClient(secured.address, rpc_timeout=HANG_TIMEOUT_S, token=TokenFile(file), tls=tls) as client,
        client.consume("renewed", limit=1) as deliveries,
    ):
        file.write_text(f"{new}\n")
        users = secured.users.with_suffix(".new")
        users.write_text(secured.users.read_text().replace(token_hash(former).hex(), token_hash(new).hex()))
        users.replace(secured.users)
        async with asyncio.timeout(HANG_TIMEOUT_S):
            await ended.wait()
        async with AsyncClient(
            secured.address, rpc_timeout=HANG_TIMEOUT_S, token=TOKENS["root"], tls=tls
        ) as root:
            await root.create("renewed")
        async for delivery in deliveries:
            assert await delivery.ack() is Outcome.DONE


def test_denied_task_does_not_fail_the_rest_of_its_batch(secured: Secured) -> None:  # noqa: F811
    with create_client(secured, "shop") as shop:
        names = ["shop.a", "mail", "shop.b", "shop.a"]
        results = shop.create_many([NewTask(name) for name in names], return_exceptions=True)
        assert [type(one) for one in results] == [str, AccessDenied, str, str]
        with pytest.raises(AccessDenied, check=_lacks_role):
            shop.create_many([NewTask("mail")])

    async def create_concurrently() -> list[str | BaseException]:
        tls = Tls(secured.ca)
        async with AsyncClient(secured.address, token=TOKENS["shop"], tls=tls) as client:
            # These creates are batched together.
            return await asyncio.gather(*map(client.create, names * 5), return_exceptions=True)

    assert [type(one) for one in asyncio.run(create_concurrently())] == [str, AccessDenied, str, str] * 5


def test_unknown_token_is_rejected_immediately(secured: Secured) -> None:  # noqa: F811
    tls = Tls(secured.ca)
    with (
        Client(secured.address, token="wrong", tls=tls, rpc_timeout=UNREACHED_TIMEOUT_S) as client,
        pytest.raises(AccessDenied, check=lambda error: error.reason == "TOKEN_REQUIRED"),
    ):
        client.create("mail")


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("fault", ["token", "ca"])
def test_worker_does_not_wait_for_a_cluster_that_rejects_its_credentials(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
    fault: str,
    is_typed: bool,
) -> None:
    create_certificates(tmp_path / "other", ["peer1"], ["127.0.0.1"])
    tls = Tls(tmp_path / "other/ca.crt" if fault == "ca" else secured.ca)
    token = new_token() if fault == "token" else TOKENS["root"]
    app = App("shop", secured.address, token=token, tls=tls)
    app.task(name="idle")(lambda: None)
    worker = Worker(secured.address, token=token, tls=tls, rpc_timeout=EXPIRING_TIMEOUT_S)
    worker.handler("idle")(print)
    with pytest.raises(Unavailable if fault == "ca" else AccessDenied):
        (app.run_worker if is_typed else worker.run)()


async def test_waiting_worker_logs_the_cause_when_the_peer_requires_tls(
    secured: Secured,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
) -> None:
    worker = Worker(secured.address, tls=False, rpc_timeout=EXPIRING_TIMEOUT_S)
    worker.handler("idle")(print)
    running = asyncio.create_task(asyncio.to_thread(worker.run))
    try:
        await until(lambda: "the peer requires TLS" in caplog.text or running.done())
    finally:
        worker.stop()
        await running
    assert "the peer requires TLS or rejects the client certificate" in caplog.text


def test_token_requires_tls_for_a_remote_endpoint() -> None:
    with pytest.raises(ValueError, match="without TLS"):
        Client("peer1.example:6355", token="secret")


def test_z4t_accepts_a_token_and_ca_from_flags_or_the_environment(
    secured: Secured,  # noqa: F811
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    file = tmp_path / "token"
    file.write_text(TOKENS["root"] + "\n")
    monkeypatch.setenv("Z4_ENDPOINT", secured.address)
    flags = ["--token-file", str(file), "--ca", str(secured.ca)]
    assert z4t.main([*flags, "task", "create", "cli", "--in", "3h"]) == 0
    task_id = capsys.readouterr().out.strip()
    monkeypatch.setenv("Z4_TLS_CA_FILE", str(secured.ca))
    monkeypatch.setenv("Z4_TOKEN", TOKENS["root"])
    assert z4t.main(["task", "get", "cli", task_id, "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["id"] == task_id
    assert z4t.main(["info"]) == 0 and z4t.main(["check"]) == 0
    assert (
        z4t.main(["consume", "cli-none", "--ack", "--count", "1", "--timeout", "1s", "--lease", "1ms"]) == 2
    )
    capsys.readouterr()
    monkeypatch.setenv("Z4_TOKEN", TOKENS["consumer"])
    assert z4t.main(["task", "get", "cli", task_id]) == 6
    assert capsys.readouterr().err.startswith("z4t: user 'consumer' lacks the role")
    assert z4t.main(["--token-file", str(tmp_path / "none"), "namespace", "list"]) == 2
