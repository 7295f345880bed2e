"""Tests through the SQL port that a result leaves nothing out in silence."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clusters import sql_peer  # noqa: F401
from tests.sql_queries import connect, query

pytestmark = [pytest.mark.system, pytest.mark.expensive]


def test_incremental_copy_of_many_namespaces_skips_no_task(cluster):
    choose = random.Random(1)
    names = [f"shop.{number}" for number in range(150)]
    created = {cluster.client.create(name) for name in names}
    copied = set()
    position = "2000-01-01"

    def create_tasks():
        for number in range(600):
            name = choose.choice(names) if number % 30 else f"shop.new{number}"
            created.add(cluster.client.create(name))

    with ThreadPoolExecutor() as threads:
        creating = threads.submit(create_tasks)
        is_last = False
        while not is_last:
            is_last = creating.done()
            sql = "SELECT id, created_at FROM all_tasks WHERE namespace LIKE 'shop.%%' AND created_at >= %s"
            rows = query(cluster.sql_port, sql, position)
            copied.update(task_id for task_id, _ in rows)
            position = max(created_at for _, created_at in rows)
        creating.result()

    assert copied == created


def test_empty_search_notes_what_it_has_not_searched(cluster):
    cluster.client.create("mail", metadata={"user": "ada"}, payload=b"to=bob")
    assert query(cluster.sql_port, "SELECT id FROM search WHERE value = 'ada'")

    with connect(cluster.sql_port) as connection, connection.cursor() as cursor:

        def list_notes(sql):
            cursor.execute(sql)
            warning_count = cursor.warning_count
            notes = connection.show_warnings()
            assert len(notes) == warning_count
            return notes

        # The second statement comes from the cache.
        for _ in range(2):
            ((level, _, message),) = list_notes("SELECT * FROM search WHERE value = 'bob'")
            assert level == "Note"
            assert all(word in message for word in ("payload", "archived_tasks", "alerts"))

        assert not list_notes("SELECT * FROM search WHERE value = 'ada'")
        assert not list_notes("SELECT id FROM all_tasks WHERE namespace = 'mail' AND attempts > 9")

        cursor.execute("SET sql_notes = 0")
        assert not list_notes("SELECT * FROM search WHERE value = 'bob'")
