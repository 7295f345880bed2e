"""Moves the reminders of typed tasks, on a cluster and in a capture."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from tests.app.workers import working
from tests.clusters import query_dicts, sql_peer  # noqa: F401
from tests.waiting import until
from z4sql.app import App
from z4sql.client import Dead, InvalidArgument, current_attempt
from z4sql.testing import TestCluster

DAY = timedelta(days=1)
ENDINGS = {"return": "done", "raise": "canceled", "sleep": "canceled", "fail": "canceled"}
"""How the attempt ends after the reminder has been moved, and the resulting state."""

app = App("visits")


@app.task
def remind(ending: str) -> None:
    remind.using(unique_key=ending, on_existing="replace", delay=7 * DAY).enqueue(ending)
    if ending == "raise":
        raise ConnectionError("the gateway is down")
    if ending == "fail":
        raise Dead("the address is unknown")
    if ending == "sleep":
        current_attempt().sleep("pause", 1)


@pytest.mark.parametrize(("ending", "state"), ENDINGS.items())
def test_captured_reminder_is_not_retried_after_its_replacement(ending: str, state: str) -> None:
    with app.capture() as tasks:
        remind.using(unique_key=ending).enqueue(ending)
        with suppress(ConnectionError, Dead):
            tasks[0].run()
        assert [task.state for task in tasks] == [state, "scheduled"]


@pytest.mark.system
async def test_replaced_reminder_is_canceled_after_its_attempt_and_sql_shows_why(
    cluster: TestCluster,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("Z4_ENDPOINT", cluster.address)
    async with working(app):
        handles = {ending: await remind.using(unique_key=ending).enqueue_async(ending) for ending in ENDINGS}
        await until(lambda: {ending: handle.get().state for ending, handle in handles.items()} == ENDINGS)
    assert "the gateway is down" in handles["raise"].get().last_error
    sql = (
        "SELECT task_id, detail FROM task_events "
        "WHERE namespace = 'visits.remind' AND deliver_at > '2000-01-01' AND kind = 'canceled'"
    )
    rows = query_dicts(cluster, sql)
    assert {row["task_id"] for row in rows} == {handles[one].id for one in ("raise", "sleep", "fail")}
    assert all("unique key" in row["detail"] for row in rows)
    app.client.close()


@pytest.mark.system
def test_reschedule_past_the_expiry_is_rejected(cluster: TestCluster) -> None:
    client, now = cluster.client, datetime.now(UTC)
    task_id = client.create("visits", deliver_at=now + 30 * DAY, expire_at=now + 31 * DAY)
    before = client.get("visits", task_id)
    for days in (31, 37):
        with pytest.raises(InvalidArgument) as raised:
            client.reschedule("visits", task_id, now + days * DAY)
        assert raised.value.field == "expire_at"
    assert client.get("visits", task_id) == before
    assert client.reschedule("visits", task_id, now + 29 * DAY).expire_at == before.expire_at
