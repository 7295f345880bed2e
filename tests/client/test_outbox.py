"""Tests with a real PostgreSQL that the documented outbox relay creates one task per committed row."""

from __future__ import annotations

import json
import random
import runpy
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from multiprocessing import get_context
from multiprocessing.context import ForkServerProcess

import psycopg
import pytest

from tests.client.killed_relay import RELAY, STEPS, load, run
from tests.clusters import own_peer  # noqa: F401
from tests.samples import first_seed, more_seeds
from tests.servers import run_postgresql
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.app import App
from z4sql.client import AccessDenied, Client, NewTask, OutcomeUnknown, Unavailable, Z4Error
from z4sql.testing import TestCluster

pytestmark = [pytest.mark.system, pytest.mark.expensive]

insert_task = runpy.run_path(str(RELAY.with_name("producer.py")))["insert_task"]

_FORK_CONTEXT = get_context("forkserver")
_FORK_CONTEXT.set_forkserver_preload(["tests.client.killed_relay"])


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Start PostgreSQL with the outbox table, and yield its connection string."""
    with run_postgresql() as directory:
        found = f"host={directory} user=z4 dbname=postgres"
        with psycopg.connect(found, autocommit=True) as database:
            database.execute(RELAY.with_name("outbox.sql").read_bytes())
        yield found


def start_relay(address: str, cluster: TestCluster, last_step: int | None = None) -> ForkServerProcess:
    relay = _FORK_CONTEXT.Process(target=run, args=(address, cluster.address, last_step))
    relay.start()
    return relay


def finish(address: str, cluster: TestCluster) -> None:
    """Run a relay until it has processed all remaining rows."""
    relay = start_relay(address, cluster)
    with psycopg.connect(address, autocommit=True) as database:
        pending = "SELECT 1 FROM z4_outbox WHERE error IS NULL OR retry_at IS NOT NULL LIMIT 1"
        wait_for(lambda: not relay.is_alive() or not database.execute(pending).fetchone(), "an empty outbox")
        assert not database.execute(pending).fetchone(), "the relay exited"
    relay.kill()
    relay.join()


@pytest.mark.essential
def test_each_committed_row_creates_one_task_when_the_relay_is_killed_at_any_step(
    address: str, cluster: TestCluster
) -> None:
    with psycopg.connect(address) as database:
        for last_step in range(STEPS):
            for number in range(3):
                values = (f"{last_step} {number}".encode(), '{"customer": "42"}')
                database.execute(
                    "INSERT INTO z4_outbox (namespace, payload, metadata) VALUES ('mails', %s, %s)", values
                )
                if number == 2:
                    database.rollback()
                database.commit()

            relay = start_relay(address, cluster, last_step)
            relay.join(HANG_TIMEOUT_S)
            assert relay.exitcode == -9, f"the relay was not killed at step {last_step}"

        # A row that z4 rejects remains in the outbox, with its error.
        large = (b"x" * ((1 << 20) + 1),)
        database.execute("INSERT INTO z4_outbox (namespace, payload) VALUES ('mails', %s)", large)
        database.commit()
        finish(address, cluster)
        ((error,),) = database.execute("SELECT error FROM z4_outbox").fetchall()
        assert error.startswith("payload: has 1048577 bytes")
        database.execute("DELETE FROM z4_outbox")

    payload_counts = Counter(
        task.payload.decode() for task in cluster.client.list("mails", with_payload=True)
    )
    assert payload_counts == {f"{step} {number}": 1 for step in range(STEPS) for number in range(2)}


def test_relay_creates_no_duplicates_after_a_long_outage(address: str, cluster: TestCluster) -> None:
    """The relay creates no duplicate tasks after a long outage.

    The outage is longer than the time for which the cluster retains request IDs and completed tasks.
    """
    client = cluster.client
    client.namespaces.set("rested", retention=timedelta(seconds=1))
    with psycopg.connect(address) as database:
        database.execute("INSERT INTO z4_outbox (namespace) VALUES ('rested'), ('rested')")
    # Step 10 is after the tasks are created and before their rows are deleted.
    relay = start_relay(address, cluster, 10)
    relay.join(HANG_TIMEOUT_S)
    with client.consume("rested", limit=2) as tasks:
        for delivery in tasks:
            delivery.ack()
    cluster.clock.advance(hours=24)
    finish(address, cluster)
    assert [task for task in client.list("rested") if task.state != "done"] == []


def test_problem_row_does_not_block_other_rows(address: str, cluster: TestCluster) -> None:
    """An outbox row that cannot be relayed does not block the other rows.

    The test covers rows with unusual or invalid values, and rows that are relayed during a cluster outage.
    """
    insert = "INSERT INTO z4_outbox (namespace, metadata, deliver_at) VALUES ('odd', %s, %s)"

    class Interrupted:
        """A stub client for which the cluster becomes unavailable after the first task of a batch."""

        def create_many(self, tasks: Iterable[NewTask], **_: object) -> list[str | Z4Error]:
            first, *others = tasks
            return [*cluster.client.create_many([first]), *(Unavailable("no leader") for _ in others)]

    with psycopg.connect(address, autocommit=True) as database:
        for metadata, deliver_at in (('["list"]', None), ("{}", "infinity"), ("{}", "1970-01-01Z")):
            with pytest.raises(psycopg.errors.CheckViolation):
                database.execute(insert, (metadata, deliver_at))
        database.execute(insert, ('{"customer": 42, "a": null, "b": {"c": "d"}}', "1970-01-01 00:00:01Z"))
        database.execute(insert, ("{}", "9999-01-01Z"))
        database.execute(insert, ('{"customer": "42"}', None))
        load().relay(database, Interrupted())
        retried = database.execute(
            "UPDATE z4_outbox SET retry_at = now() WHERE retry_at > now() RETURNING error"
        )
        assert retried.fetchall() == [("no leader",)] * 2
        database.execute(
            "INSERT INTO z4_outbox (namespace, unique_key, on_existing) VALUES ('odd', 'a', 'odd')"
        )
        # This row exceeds the peers' maximum message size and is the first of its batch.
        database.execute(
            "INSERT INTO z4_outbox (number, namespace, payload_text) "
            "OVERRIDING SYSTEM VALUE VALUES (0, 'odd', repeat('x', 17 << 20))"
        )
        finish(address, cluster)
        errors = database.execute("DELETE FROM z4_outbox RETURNING split_part(error, ':', 1)").fetchall()
        assert sorted(errors) == [("on_existing",), ("payload",)]
    stored_metadata = [task.metadata for task in cluster.client.list("odd")]
    assert stored_metadata == [{"customer": "42", "a": "null", "b": '{"c": "d"}'}, {"customer": "42"}, {}]


def test_relay_accepts_either_a_text_or_a_binary_payload(address: str, cluster: TestCluster) -> None:
    text = json.dumps({"path": "C:\\new", "name": "Zoë", "lines": '"a"\nb'})
    with psycopg.connect(address, autocommit=True) as database:
        insert = "INSERT INTO z4_outbox (namespace, payload_text, payload) VALUES ('payloads', %s, %s)"
        for payload_text, payload in ((text, b""), (None, b"\xff\\")):
            database.execute(insert, (payload_text, payload))
        with pytest.raises(psycopg.errors.CheckViolation):
            database.execute(insert, (text, b"both"))
        finish(address, cluster)
    stored_payloads = [task.payload for task in cluster.client.list("payloads", with_payload=True)]
    assert stored_payloads == [text.encode(), b"\xff\\"]


def test_relay_passes_on_the_options_of_each_row(address: str, cluster: TestCluster) -> None:
    with psycopg.connect(address, autocommit=True) as database:
        database.execute(
            "INSERT INTO z4_outbox "
            "(namespace, payload_text, group_name, priority, delay, expire_at, unique_key) "
            "VALUES ('options', 'placed', 'order', 3, '1 hour', '2999-01-01Z', 'a'), "
            "('options', 'paid', 'order', 3, '1 hour', '2999-01-01Z', 'b'), "
            "('options', 'duplicate', NULL, NULL, NULL, NULL, 'a')"
        )
        assert load().relay(database, cluster.client) == 3
    tasks = list(cluster.client.list("options", with_payload=True))
    assert [(task.payload, task.unique_key) for task in tasks] == [(b"placed", "a"), (b"paid", "b")]
    for task in tasks:
        assert (task.group, task.priority, task.expire_at.year) == ("order", 3, 2999)
        assert task.deliver_at - task.created_at > timedelta(minutes=59)


def test_relay_records_permission_errors_in_the_rows(address: str, cluster: TestCluster) -> None:
    class Restricted:
        """A stub client without permission for the namespace ``foreign``.

        In a batch with mixed namespaces, `AsyncClient` would still create the permitted tasks.
        """

        def create_many(self, tasks: Iterable[NewTask], **_: object) -> list[str | Z4Error]:
            raise AccessDenied("user 'relay' lacks the role 'produce' in namespace 'foreign'")

    with psycopg.connect(address, autocommit=True) as database:
        database.execute("INSERT INTO z4_outbox (namespace) VALUES ('foreign'), ('foreign')")
        assert load().relay(database, Restricted()) == 2
        assert load().relay(database, Restricted()) == 0
        errors = database.execute("SELECT error FROM z4_outbox").fetchall()
        assert errors == [("user 'relay' lacks the role 'produce' in namespace 'foreign'",)] * 2
        database.execute("DELETE FROM z4_outbox")


def test_typed_task_is_created_with_its_options_only_if_its_transaction_commits(
    address: str, cluster: TestCluster
) -> None:
    app = App("typed", cluster.address)

    @app.task
    def ship(address: str) -> None: ...

    configured = ship.using(delay=timedelta(hours=1), priority=3, group="order 7", metadata={"a": "1"})
    with psycopg.connect(address) as database:
        for text, end in (("rolled back", database.rollback), ("Straße\\1", database.commit)):
            insert_task(database.cursor(), configured.prepare(text).task)
            end()
    finish(address, cluster)
    (task,) = cluster.client.list(ship.namespace, with_payload=True)
    assert ship._invoker.serializer.decode_arguments(task.payload).args == ("Straße\\1",)
    assert (task.priority, task.group, task.metadata) == (3, "order 7", {"a": "1"})
    assert task.deliver_at - task.created_at > timedelta(minutes=59)


def test_producer_reads_a_number_as_seconds_and_rejects_a_time_without_a_zone(address: str) -> None:
    with psycopg.connect(address) as database:
        with pytest.raises(ValueError, match="deliver_at"):
            insert_task(database.cursor(), NewTask("n", datetime(2030, 1, 1)))  # noqa: DTZ001
        insert_task(database.cursor(), NewTask("n", delay=60, unique_key="a", unique_for=1.5))
        stored = database.execute("DELETE FROM z4_outbox RETURNING delay, unique_for").fetchall()
    assert stored == [(timedelta(seconds=60), timedelta(seconds=1.5))]


def test_relay_survives_the_timeout_of_an_idle_transaction(
    address: str, cluster: TestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Finished(Exception):
        pass

    def create_after_the_timeout(client: Client, *arguments: object, **options: object) -> object:
        if len(list(client.list("idle"))) == 2:
            raise Finished
        sessions = "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'"
        wait_for(lambda: not database.execute(sessions).fetchone(), "the end of the relay's session")
        return create_many(client, *arguments, **options)

    cluster.client.create("idle")
    create_many = Client.create_many
    monkeypatch.setattr(Client, "create_many", create_after_the_timeout)
    with psycopg.connect(address, autocommit=True) as database:
        database.execute("INSERT INTO z4_outbox (namespace) VALUES ('idle')")
        with pytest.raises(Finished):
            load().main(f"{address} options=-cidle_in_transaction_session_timeout=200", cluster.address)
        database.execute("DELETE FROM z4_outbox")


def test_refused_row_delays_only_the_rows_that_must_follow_it(address: str, cluster: TestCluster) -> None:
    client, relay, large = cluster.client, load(), bytes(50_000)
    client.quotas.set("held.*", max_bytes=20_000)
    refused = [
        NewTask("held.a", payload=large, group="g", scope="held.*"),
        NewTask("held.a", payload=large, batch="b"),
        NewTask("held.a", payload=large, unique_key="k"),
    ]
    following = [
        NewTask("held.b", group="g", scope="held.*"),
        NewTask("held.a", after_batch="b"),
        NewTask("held.a", payload=b"newer", unique_key="k", on_existing="replace"),
    ]
    independent = [
        NewTask("held.a", group="g"),
        NewTask("held.a", batch="b"),
        NewTask("held.b", unique_key="k"),
    ]

    with psycopg.connect(address, autocommit=True) as database:
        for task in (*refused, *following, *independent):
            insert_task(database.cursor(), task)
        while relay.relay(database, client):
            pass
        rows = database.execute("SELECT error LIKE '%quota%' FROM z4_outbox ORDER BY number").fetchall()
        assert rows == [(True,)] * 3 + [(None,)] * 3

        client.quotas.set("held.*", max_bytes=None)
        database.execute("UPDATE z4_outbox SET retry_at = now() WHERE retry_at IS NOT NULL")
        finish(address, cluster)
    assert client.get("held.a", unique_key="k").payload == b"newer"


class Crash(BaseException):
    """The death of the relay, which rolls its transaction back."""


class FaultyClient:
    """A client whose calls can fail before they are sent, lose their response, or end the relay."""

    def __init__(self, client: Client, chance: random.Random) -> None:
        self._client = client
        self._chance = chance

    def create_many(self, tasks: list[NewTask], **options: bool) -> list[str | Z4Error]:
        fault = self._chance.choice(["unsent", "lost", "split", "crash", *[""] * 8])
        if fault == "unsent":
            raise Unavailable("no leader")

        results = self._client.create_many(tasks, **options)
        if fault == "lost":
            raise OutcomeUnknown("timed out")
        if fault == "crash":
            raise Crash
        if fault == "split":
            results[-1] = OutcomeUnknown("the last call timed out")
        return results


@pytest.mark.randomized
@pytest.mark.parametrize("seed", [first_seed(), *more_seeds(10)])
def test_rows_arrive_once_and_in_order_despite_refusals_timeouts_and_restarts(
    address: str, cluster: TestCluster, seed: int
) -> None:
    chance, client, relay = random.Random(seed), cluster.client, load()
    relay.BATCH_SIZE = 20
    relay.RETRY_INTERVAL = timedelta(0)
    full, free = f"full{seed}", f"free{seed}"
    client.quotas.set(full, max_bytes=30_000)
    faulty = FaultyClient(client, chance)

    def relay_until_only(remaining: str) -> None:
        for _ in range(1_000):
            if not database.execute(f"SELECT 1 FROM z4_outbox WHERE NOT ({remaining})").fetchone():
                return
            with suppress(Z4Error, Crash):
                relay.relay(database, faulty)
        pytest.fail("the relay makes no progress")

    sent: dict[str, list[tuple[str, str]]] = {full: [], free: []}
    with psycopg.connect(address, autocommit=True) as database:
        for number in map(str, range(200)):
            # The quota can refuse a large task, and then accept a small one.
            namespace, group = chance.choice([full, free]), chance.choice(["", "", "a", "b", "c"])
            payload = bytes(chance.choice([0, 0, 8_000]))
            key = chance.choice(["", number])
            task = NewTask(namespace, metadata={"n": number}, payload=payload, group=group, unique_key=key)
            insert_task(database.cursor(), task)
            sent[namespace].append((group, number))
            if chance.random() < 0.05:
                database.execute("INSERT INTO z4_outbox (namespace) VALUES ('')")

        relay_until_only(f"namespace IN ('', '{full}')")
        assert database.execute("SELECT 1 FROM z4_outbox WHERE error LIKE '%quota%'").fetchone()
        client.quotas.set(full, max_bytes=None)
        relay_until_only("namespace = '' AND error IS NOT NULL")
        database.execute("DELETE FROM z4_outbox")

    for namespace, expected in sent.items():
        arrived = [(task.group, task.metadata["n"]) for task in client.list(namespace)]
        assert sorted(arrived) == sorted(expected)
        for group in "abc":
            assert [one for one in arrived if one[0] == group] == [one for one in expected if one[0] == group]
