"""Tests on a real peer that shared groups and batches respect grants, and survive a purge."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import islice

import httpx
import pytest

from tests.cli.runner import run_cli
from tests.sql_queries import wait_for_first_replica
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import new_token, token_hash
from z4sql.app import App
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import AccessDenied, Client, NewTask
from z4sql.proto.rpcs import Rpc

pytestmark = [pytest.mark.system, pytest.mark.expensive]

GRANTS = ("shop*", "shop.*", "shop.eu.*", "shop.eu.charge", "shop.charge", "shop", "shopping.*")
TOKENS = {grant: new_token() for grant in GRANTS}
PRODUCER_TOKEN = new_token()
Connect = Callable[[str], Client]


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    directory = tmp_path_factory.mktemp("scopes")
    access = directory / "access.toml"
    access.write_text(
        f'peer_token = "{new_token()}"\n'
        f'[users.producer]\nroles = ["produce"]\ntokens = ["{token_hash(PRODUCER_TOKEN).hex()}"]\n'
        + "".join(
            f'[users.user{number}]\nroles = ["operate"]\nnamespaces = ["{grant}"]\n'
            f'tokens = ["{token_hash(TOKENS[grant]).hex()}"]\n'
            for number, grant in enumerate(GRANTS)
        )
    )
    with LocalCluster(directory, free_ports(1)) as cluster:
        cluster.peers[0].environment["Z4_ACCESS_FILE"] = str(access)
        cluster.start_joining()
        wait_for_first_replica(cluster.peers[0])
        yield cluster.peers[0]


@pytest.fixture
def connect(peer: PeerProcess) -> Iterator[Connect]:
    with ExitStack() as stack:
        yield lambda grant: stack.enter_context(Client(peer.service_address, token=TOKENS[grant]))


def post(peer: PeerProcess, grant: str, path: str, body: object) -> httpx.Response:
    headers = {"authorization": f"Bearer {TOKENS[grant]}"}
    return httpx.post(
        f"http://{peer.service_address}{path}", json=body, headers=headers, timeout=HANG_TIMEOUT_S
    )


@pytest.mark.parametrize("grant", GRANTS)
def test_only_a_grant_for_the_whole_scope_can_join_cancel_or_see_a_batch(
    peer: PeerProcess, connect: Connect, grant: str
) -> None:
    is_allowed, name = grant in ("shop*", "shop.*"), f"of {grant}"
    connect("shop.*").create("shop.eu.charge", batch=name, scope="shop.*")
    connect("shop*").create("shop.eu.charge", batch=name, scope="shop*")

    def list_scopes(user: str) -> list[str]:
        query = {"query": f"SELECT namespace FROM batches WHERE name = '{name}' ORDER BY 1"}
        response = post(peer, user, "/v1/sql", query)
        return [row[0] for row in response.raise_for_status().json()["rows"]]

    wait_for(lambda: list_scopes("shop*") == ["shop*", "shop.*"], "the batches in SQL")
    assert list_scopes(grant) == {"shop*": ["shop*", "shop.*"], "shop.*": ["shop.*"]}.get(grant, [])
    task = {"namespace": "shop.eu.charge", "batch": name, "scope": "shop.*"}
    for method, body in (
        ("CreateTask", task),
        ("CreateTaskAsync", task | {"batch": "other"}),
        ("CreateTasks", {"tasks": [task]}),
        ("CancelBatch", {"namespace": "shop.*", "batch": name}),
    ):
        response = post(peer, grant, f"/z4.Collection/{method}", body)
        assert response.status_code == (200 if is_allowed else 403), (method, response.text)
    assert connect("shop*").cancel_batch("shop.*", name) == (0 if is_allowed else 1)
    assert connect("shop*").cancel_batch("shop*", name) == 1


def test_group_is_local_with_a_warning_when_its_scope_is_denied(
    peer: PeerProcess, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    app = App("shop", peer.service_address, token=TOKENS["shop.charge"])

    @app.task
    def charge() -> None: ...

    with app.client:
        first, _ = (charge.using(group="g").enqueue() for _ in range(2))
        for rejected in (charge.using(batch="b"), charge.using(group="g", scope="shop.*")):
            with pytest.raises(AccessDenied, match=r'using\(scope=""\)'):
                rejected.enqueue()
    assert caplog.text.count("the groups of shop.charge do not wait for other functions") == 1
    owner = connect("shop.*")
    later = owner.create("shop.charge", group="g", scope="shop.*")
    assert f"task {first.id}, which is due" in owner.get("shop.charge", later).blocked_by


@pytest.mark.parametrize("grant", ["shop.*", "shop.eu.*"])
def test_blocked_by_names_a_task_only_if_the_caller_may_read_it(
    peer: PeerProcess, connect: Connect, grant: str
) -> None:
    create, mine = partial(connect("shop.*").create, group=grant, scope="shop.*"), "shop.eu.blocked"
    first, task_id = create("shop.first"), create(mine, unique_key=grant)
    texts = [connect(grant).get(mine, task_id).blocked_by]
    for path, body in (
        (Rpc.GET_TASK, {"namespace": mine, "unique_key": grant}),
        (Rpc.WAIT_TASK, {"namespace": mine, "task_id": task_id, "wait_ms": 1}),
        (Rpc.GET, {"reference": {"queue": mine, "task_id": task_id}}),
    ):
        texts.append(post(peer, grant, path, body).text)
    for text in texts:
        assert "comes first in group" in text
        assert (first in text) == ("shop.first" in text) == (grant == "shop.*")


def test_explanation_cites_no_task_of_a_namespace_that_the_reader_may_not_read(
    peer: PeerProcess, connect: Connect
) -> None:
    """The reader shares groups and a batch with hidden tasks, and names one as a parent."""
    owner, mine = connect("shop.*"), "shop.eu.reader"
    hidden = partial(owner.create, "shop.hidden", scope="shop.*", payload=b'"hidden argument"')
    ids = [hidden(group="head", batch="shared"), hidden(group="running")]
    with owner.consume(["shop.hidden", mine], limit=2, name="worker") as deliveries:
        failing, running = islice(deliveries, 2)
        failing.nack("hidden error", delay=3600)
        member = owner.create(mine, scope="shop.*", batch="shared", delay=3600)
        forged = {"parent_namespace": "shop.hidden", "parent_id": ids[0]}
        related = [{"group": "head"}, {"group": "running"}, {"after_batch": "shared"}]
        tasks = [owner.create(mine, scope="shop.*", **options) for options in related]
        tasks += [owner.create(mine, metadata=forged, delay=3600)]

        def explain(grant: str, task_id: str) -> list[str]:
            where, headers = (
                f"namespace = '{mine}' AND id = '{task_id}'",
                {"authorization": f"Bearer {TOKENS[grant]}"},
            )
            url = f"http://{peer.service_address}/v1/explain?namespace={mine}&task_id={task_id}"
            return [httpx.get(url, headers=headers, timeout=HANG_TIMEOUT_S).text] + [
                post(peer, grant, "/v1/sql", {"query": f"SELECT explanation FROM {table} WHERE {where}"}).text
                for table in ("tasks", "task_explanations")
            ]

        wait_for(
            lambda: all("shop.hidden" in text for one in tasks for text in explain("shop.*", one)),
            "the citations",
        )
        for text in (text for one in tasks for text in explain("shop.eu.*", one)):
            assert "The task" in text and not any(secret in text for secret in ("hidden", *ids))
        assert all(member in text for text in explain("shop.eu.*", tasks[2])), "a hidden member displaced it"
        running.ack()


def test_ordered_cancellation_needs_no_further_role_or_grant(
    peer: PeerProcess, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, client = (
        NewTask("shop.eu.charge", metadata={"customer": "ada"}, group="ada"),
        connect("shop.eu.charge"),
    )
    ids = client.create_many([task] * 5)
    monkeypatch.setenv("Z4_TOKEN", PRODUCER_TOKEN)
    result = run_cli("z4t", "-t", peer.service_address, "task", "cancel", task.namespace, *ids[3:])
    assert result.stdout == f"{ids[4]} canceled\n{ids[3]} canceled\n"
    assert client.change_tasks("shop.*", "cancel", metadata={"customer": "ada"}) == 3


def test_callback_is_released_when_its_members_are_canceled_or_purged(connect: Connect) -> None:
    client = connect("shop.*")
    client.create("shop.purged", batch="b", scope="shop.*")
    client.create("shop.large", batch="b", scope="shop.*")
    client.create_many(NewTask("shop.large", delay=3600) for _ in range(600))
    callback = client.create("shop.summary", after_batch="b", scope="shop.*")
    client.namespaces.delete("shop.purged")
    assert "unfinished members (1 of 2)" in client.get("shop.summary", callback).blocked_by
    assert client.cancel_batch("shop.*", "b") == 1
    assert "batch" not in client.get("shop.summary", callback).blocked_by
