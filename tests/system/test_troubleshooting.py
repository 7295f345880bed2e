"""Stages incidents for typed, Celery and Django tasks, and runs the troubleshooting guide's statements.

Every test runs against the peer on which the incidents happened, and against one restored from its backup.
"""

import json
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from xml.etree import ElementTree

import pymysql
import pytest
from celery import Celery
from kombu import pools
from opentelemetry import trace

from tests.cli.runner import run_cli
from tests.contrib.shop_workers import run_shop_worker
from tests.documents.troubleshooting import SEARCH, STATEMENTS
from tests.server.diagnostics.brevity import check_brevity
from tests.system.support.backups import restored
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, PeerProcess, free_ports
from z4sql.client import Client, change_reason
from z4sql.server.diagnostics.alerts import MIN_FAILING_TASKS

pytestmark = [pytest.mark.system, pytest.mark.expensive]

TOKEN, PASSWORD = new_token(), "secret"
CUSTOMERS = [f"customer{number}@example.com" for number in range(MIN_FAILING_TASKS + 1)]
TRACE_ID = 0x4BF92F3577B34DA6A3CE929D0E0E4736
SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)

Row = dict[str, str | None]


@dataclass
class Shop:
    """An application whose task `checkout_name` creates the task `name`, which charges a customer."""

    pattern: str
    namespace: str
    name: str
    checkout_namespace: str
    checkout_name: str
    worker: str
    ids: dict[str, str] = field(default_factory=dict)
    """The IDs of the staged tasks, by their customer or their fate."""


@dataclass
class Investigation:
    """A session of a user that has only the `read` role."""

    peer: PeerProcess
    shop: Shop

    def ask(self, question: int, task: str = "", *, part: int = 0, fingerprint: str = "") -> list[Row]:
        """Run a statement of the guide about the staged task `task`, replacing only its example values."""
        values = {
            "'shop.%'": self.shop.pattern,
            "namespace = 'shop.send_receipt'": self.shop.namespace,
            "task_name = 'shop.send_receipt'": self.shop.name,
            "'400SHRJ2P9RA2G000000060000'": self.shop.ids.get(task, task),
            "'ada@example.com'": task,
            "'895e14970dcb2ef6'": fingerprint,
        }
        sql = STATEMENTS[question][part]
        for example, value in values.items():
            sql = sql.replace(example, example.partition("'")[0] + f"'{value}'")
        return run_statement(self.peer.ports.sql, sql)

    def explain(self, question: int, task: str, *, part: int = 0) -> str:
        rows = self.ask(question, task, part=part)
        return check_brevity("\n".join(line for (line,) in pick(rows, "explanation")))


def pick(rows: list[Row], columns: str) -> list[tuple[str | None, ...]]:
    return [tuple(row[column] for column in columns.split()) for row in rows]


def run_statement(port: int, sql: str) -> list[Row]:
    """Return the rows as strings, from the ``mysql`` command if it is installed, or else from PyMySQL."""
    if program := shutil.which("mysql"):
        login = ["-h", "127.0.0.1", "-P", str(port), "-u", "oncall", f"-p{PASSWORD}", "z4"]
        command = [program, "--no-defaults", *login, "--xml", "-e", sql]
        done = subprocess.run(command, capture_output=True, timeout=HANG_TIMEOUT_S)
        assert done.returncode == 0, done.stderr
        rows = ElementTree.fromstring(done.stdout)  # noqa: S314 - the client is trusted
        return [{column.attrib["name"]: column.text for column in row} for row in rows]
    login = {"host": "127.0.0.1", "port": port, "user": "oncall", "password": PASSWORD, "database": "z4"}
    with pymysql.connect(**login, conv=pymysql.converters.encoders) as connection:
        cursor = connection.cursor(pymysql.cursors.DictCursor)
        cursor.execute(sql)
        return list(cursor.fetchall())


class Stage:
    """Causes the same incidents in a typed, a Celery and a Django application."""

    def __init__(self, peer: PeerProcess, client: Client) -> None:
        self._peer, self._client = peer, client
        self._broker_url = f"z4://:{TOKEN}@{peer.service_address}/shop"
        self.shops = {
            "typed": Shop(
                *("typed.%", "typed.thread", "typed.thread", "typed.checkout", "typed.checkout"),
                worker="z4sql.app typed_tasks:app",
            ),
            "celery": Shop(
                *("shop.%", "shop.celery", "automatic", "shop.celery", "checkout"),
                worker="celery -A celery_tasks worker -c1 --without-mingle --without-gossip",
            ),
            "django": Shop(
                *("django.%", "django.default", "django_jobs.job", "django.default", "django_jobs.checkout"),
                worker="django z4_worker --settings=settings",
            ),
        }

    def remove_by_retention(self, archive: Path) -> None:
        """Archive a canceled task in each namespace, and wait for its removal."""
        client, namespaces = self._client, [shop.namespace for shop in self.shops.values()]
        for shop in self.shops.values():
            shop.ids["archived"] = client.create(shop.namespace)
            client.cancel(shop.namespace, shop.ids["archived"])
        target = ("-t", self._peer.service_address)

        def archive_and_check() -> bool:
            done = run_cli("z4", "archive", *target, "--to", archive, "--once", *namespaces)
            assert done.returncode == 0, done.stderr
            for namespace in namespaces:
                client.namespaces.set(namespace, retention=SECOND, min_backoff=0, max_backoff=0)
            return not any(list(client.list(namespace)) for namespace in namespaces)

        wait_for(archive_and_check, "retention")
        for namespace in namespaces:
            client.namespaces.set(namespace, retention=HOUR)

    def fail_in_a_release(self) -> None:
        """Let the release v2 fail to charge each customer of one traced request."""
        span = trace.NonRecordingSpan(trace.SpanContext(TRACE_ID, 1, is_remote=False))
        for shop in self.shops.values():
            with trace.use_span(span):
                self._enqueue(shop, is_checkout=True, arguments=[{"customer": one} for one in CUSTOMERS])
        with self._run_workers("v2"):
            self._wait_until_finished()
        for shop in self.shops.values():
            for task in self._client.list(shop.namespace, task_name=shop.name):
                shop.ids[re.search(r"\S+@example.com", task.last_error)[0]] = task.id

    def delay_by_a_pause(self) -> dict[str, str]:
        """Let the release v1 run a task after a pause, and return the explanations during the pause."""
        client, explanations = self._client, {}
        for shop in self.shops.values():
            with change_reason("gateway outage"):
                client.namespaces.pause(shop.namespace)
                client.namespaces.set(shop.namespace, max_concurrency=2)
            self._enqueue(shop, is_checkout=False, arguments=["solvent"])
            (shop.ids["late"],) = (task.id for task in client.list(shop.namespace, states=["scheduled"]))
        late_at = datetime.now(UTC) + 2 * SECOND
        with self._run_workers("v1"):
            # A worker that connects long after the pause would be the main cause of the delay.
            wait_for(partial(self._has_workers, "v1"), "the workers to connect")
            wait_for(lambda: datetime.now(UTC) > late_at, "the tasks to be late")
            for interface, shop in self.shops.items():
                explanations[interface] = Investigation(self._peer, shop).explain(2, "late")
                client.namespaces.resume(shop.namespace)
            self._wait_until_finished()
        return explanations

    def change_tasks(self) -> None:
        """Redrive, reschedule and cancel a dead task, delete and purge others, and skip a duplicate."""
        client = self._client
        for shop in self.shops.values():
            namespace, ids = shop.namespace, shop.ids
            ids["holder"], ids["deleted"], ids["purged"] = (
                client.create(namespace, delay=HOUR, unique_key=key, metadata={"task": "other"})
                for key in "abc"
            )
            client.create(namespace, unique_key="a")
            with change_reason("ticket 7"):
                client.delete(namespace, ids["deleted"])
                client.change_tasks(namespace, "purge", task_ids=[ids["purged"]], states=["scheduled"])
                client.change_tasks(namespace, "redrive", task_ids=[ids[CUSTOMERS[0]]])
                client.reschedule(namespace, ids[CUSTOMERS[0]], datetime.now(UTC) + HOUR)
                client.cancel(namespace, ids[CUSTOMERS[0]])

    def _enqueue(self, shop: Shop, *, is_checkout: bool, arguments: list[object]) -> None:
        namespace, name = shop.namespace, shop.name
        if is_checkout:
            namespace, name = shop.checkout_namespace, shop.checkout_name
        if shop is self.shops["celery"]:
            with Celery(broker=self._broker_url, set_as_current=False) as app:
                for argument in arguments:
                    app.send_task(name, [argument])
            pools.reset()
            return
        for argument in arguments:
            if shop is self.shops["typed"]:
                metadata, payload = {}, {"order" if is_checkout else "customer": argument}
            else:
                metadata, payload = {"task": name}, {"args": [argument]}
            self._client.create(namespace, metadata=metadata, payload=json.dumps(payload).encode())

    @contextmanager
    def _run_workers(self, release: str) -> Iterator[None]:
        variables = {"Z4_TOKEN": TOKEN, "Z4_APP_RELEASE": release, "BROKER_URL": self._broker_url}
        with ExitStack() as workers:
            for shop in self.shops.values():
                workers.enter_context(
                    run_shop_worker(self._peer.service_address, *shop.worker.split(), **variables)
                )
            yield

    def _has_workers(self, release: str) -> bool:
        """Return True if a worker of `release` consumes the namespace of each shop."""
        for shop in self.shops.values():
            consumers = self._client.namespaces.consumers(shop.namespace)
            if not any(consumer.name.endswith(f"/{release}") for consumer in consumers):
                return False
        return True

    def _wait_until_finished(self) -> None:
        # A checkout creates its child before it finishes, so its namespace must be read first.
        names = [name for shop in self.shops.values() for name in (shop.checkout_namespace, shop.namespace)]

        def is_finished() -> bool:
            return not any(list(self._client.list(name, states=["scheduled", "leased"])) for name in names)

        wait_for(is_finished, "the tasks to finish")


@dataclass
class Incidents:
    """The outcome of a `Stage`."""

    peers: dict[str, PeerProcess]
    shops: dict[str, Shop]
    explanations_while_paused: dict[str, str]


@pytest.fixture(scope="module")
def incidents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Incidents]:
    directory = tmp_path_factory.mktemp("incidents")
    hashes = format_password_hashes(password_hashes(PASSWORD))
    (directory / "access.toml").write_text(
        f'peer_token = "{new_token()}"\n'
        f'[users.ada]\nroles = ["admin"]\ntokens = ["{token_hash(TOKEN).hex()}"]\n'
        f'[users.oncall]\nroles = ["read"]\npasswords = ["{hashes}"]\n'
    )
    with (
        LocalCluster(directory / "original", free_ports(1)) as original,
        LocalCluster(directory / "restored", free_ports(1)) as copy,
    ):
        peers = {"original": original.peers[0], "restored": copy.peers[0]}
        for peer in peers.values():
            peer.environment["Z4_ACCESS_FILE"] = str(directory / "access.toml")
        original.form()
        address = peers["original"].service_address
        with (
            Client(address, token=TOKEN, rpc_timeout=HANG_TIMEOUT_S) as client,
            pytest.MonkeyPatch.context() as patch,
        ):
            patch.setenv("Z4_TOKEN", TOKEN)
            stage = Stage(peers["original"], client)
            stage.remove_by_retention(directory / "archive")
            stage.fail_in_a_release()
            explanations = stage.delay_by_a_pause()
            stage.change_tasks()
            saved = run_cli("z4t", "-t", address, "backup", directory / "backup")
            assert saved.returncode == 0, saved.stderr
        peers["restored"].bootstrap = False
        done = restored(directory / "backup", peers["restored"])
        assert done.returncode == 0, done.stderr
        copy.form()
        yield Incidents(peers, stage.shops, explanations)


@pytest.fixture(params=[f"{a}-{b}" for a in ("original", "restored") for b in ("typed", "celery", "django")])
def session(request: pytest.FixtureRequest, incidents: Incidents) -> Investigation:
    peer, interface = request.param.split("-")
    return Investigation(incidents.peers[peer], incidents.shops[interface])


def test_guide_has_no_untested_statements() -> None:
    """The module `test_explanations` tests the last statements of the questions 6, 7 and 9.

    The module `test_producers` tests the alerts with which question 9 starts.
    """
    counts = {question: len(statements) for question, statements in STATEMENTS.items()}
    assert counts == dict.fromkeys(range(1, 11), 1) | {4: 2, 6: 3, 7: 2, 9: 3}


def test_first_statement_explains_the_tasks_of_a_customer(session: Investigation) -> None:
    sql = SEARCH.replace("ada@example.com", CUSTOMERS[1].upper())
    rows = pick(run_statement(session.peer.ports.sql, sql), "task_name state explanation")
    (text,) = (row[2] for row in rows if row[:2] == (session.shop.name, "dead"))
    assert re.search(f"/v2, .*GatewayError.*\n{len(CUSTOMERS) - 1} other tasks", check_brevity(text))


def test_tasks_are_found_by_a_customer_at_any_depth(session: Investigation) -> None:
    shop, rows = session.shop, session.ask(1, CUSTOMERS[1])
    assert pick(rows, "task_name state") == [(shop.name, "dead"), (shop.checkout_name, "done")]
    assert f"redrive {shop.namespace} {shop.ids[CUSTOMERS[1]]}" in rows[0]["explanation"]
    assert all(CUSTOMERS[1] in row["input"] for row in rows)


def test_waiting_task_is_explained_by_the_pause(incidents: Incidents) -> None:
    for interface, shop in incidents.shops.items():
        text = incidents.explanations_while_paused[interface]
        assert text.startswith(f"The namespace '{shop.namespace}' is paused") and "gateway outage" in text


def test_late_task_is_explained_after_it_has_finished(session: Investigation) -> None:
    text = session.explain(2, "late")
    for part in ("The task completed", "was paused", "by ada", "(reason: gateway outage)", ", until "):
        assert part in text


def test_first_error_has_its_traceback_and_log(session: Investigation) -> None:
    first, second = rows = session.ask(3, CUSTOMERS[1])
    assert pick(rows, "first_attempt occurrences") == [("1", "1"), ("2", "2")]
    assert "KeyError" in first["error"] and "GatewayError" in second["error"]
    assert "raise KeyError(customer)" in first["traceback"]
    assert first["log"].endswith(f"charging {CUSTOMERS[1]} in attempt 1")


def test_failures_are_grouped_by_cause_with_their_start_and_customers(session: Investigation) -> None:
    groups = session.ask(4)
    assert pick(groups, "tasks dead") == [(str(len(CUSTOMERS)), str(len(CUSTOMERS) - 1))] * 2
    (group,) = (group for group in groups if "GatewayError" in group["example"])
    rows = session.ask(4, part=1, fingerprint=group["fingerprint"])
    assert rows[0]["first_at"] == group["started_at"]
    assert sorted(row["arguments"].split("'")[1] for row in rows) == sorted(CUSTOMERS)


def test_attempts_are_counted_by_host_and_release(session: Investigation) -> None:
    host, columns = socket.gethostname(), "host app_release succeeded failed"
    assert pick(session.ask(5, "late"), columns) == [
        (host, "v2", "0", str(3 * len(CUSTOMERS))),
        (host, "v1", "1", "0"),
    ]
    assert [bool(row["last_success"]) for row in session.ask(5, "late")] == [False, True]


def test_task_names_its_parent_its_request_and_its_children(session: Investigation) -> None:
    shop = session.shop
    child, parent = session.ask(1, CUSTOMERS[1])
    parent_id = re.search(rf"Z by .*task (\w+) of '{shop.checkout_namespace}'", child["explanation"])[1]
    assert pick(session.ask(6, parent_id, part=1), "id task_name") == [(shop.ids[CUSTOMERS[1]], shop.name)]
    (row,) = session.ask(6, parent_id)
    assert row["created_by"] and row["producer_process"] in parent["explanation"]
    assert row["trace"].split("-")[1] == f"{TRACE_ID:032x}"


def test_task_names_have_failure_rates_and_run_times(session: Investigation) -> None:
    shop, count = session.shop, len(CUSTOMERS)
    rows = {row["task_name"]: row for row in session.ask(7)}
    assert pick([rows[shop.name], rows[shop.checkout_name], rows["other"]], "tasks dead failure_rate") == [
        (str(count + 1), str(count - 1), f"{count / (count + 1):.4f}"),
        (str(count), "0", "0.0000"),
        ("1", "0", None),
    ]
    with Client(session.peer.service_address, token=TOKEN, rpc_timeout=HANG_TIMEOUT_S) as client:
        tasks = client.list(shop.checkout_namespace, task_name=shop.checkout_name)
        times_ms = [(task.finished_at - task.last_attempt_at) / SECOND * 1000 for task in tasks]
    expected = median(times_ms), quantiles(times_ms, n=20, method="inclusive")[-1]
    row = rows[shop.checkout_name]
    assert (float(row["median_ms"]), float(row["p95_ms"])) == pytest.approx(expected, abs=0.01)


def test_changes_name_their_user_and_reason(session: Investigation) -> None:
    rows = session.ask(8, CUSTOMERS[0])
    expected = [
        *((kind, "ada", "ticket 7") for kind in ("canceled", "rescheduled", "redriven", "purged", "deleted")),
        ("resumed", "ada", None),
        *((kind, "ada", "gateway outage") for kind in ("limit_changed", "paused")),
    ]
    requested = [row for row in rows if row["user"] and row["kind"] != "settings_changed"]
    assert pick(requested, "kind user reason")[: len(expected)] == expected
    (limit,) = (json.loads(row["detail"]) for row in rows if row["kind"] == "limit_changed")
    assert limit == {"max_concurrency": {"old": None, "new": 2}}


def test_missing_tasks_are_explained(session: Investigation) -> None:
    for fate in ("deleted", "purged"):
        assert re.search(rf"it was {fate} at .* by ada .*reason: ticket 7", session.explain(9, fate, part=1))
    assert re.search(
        "Retention may have removed it.*\n.* archived to .*archive", session.explain(9, "archived", part=1)
    )
    kinds, ids = ("purged", "deleted", "skipped", "removed_by_retention"), session.shop.ids
    rows = [row for row in session.ask(8) if row["kind"] in kinds]
    assert pick(rows[:3], "kind task_id") == [
        ("purged", ids["purged"]),
        ("deleted", ids["deleted"]),
        ("skipped", ids["holder"]),
    ]
    assert rows[3]["kind"] == "removed_by_retention" and json.loads(rows[3]["detail"])["archive"]


def test_alerts_report_the_dead_tasks_with_their_error(session: Investigation) -> None:
    def find_alerts() -> list[Row]:
        return [row for row in session.ask(10) if session.shop.namespace in row["message"]]

    wait_for(lambda: pick(find_alerts(), "kind") == [("dead",)], "the alert")
    assert "GatewayError" in find_alerts()[0]["error"]
