"""Defines the same function as a Django task, and as typed tasks of each kind."""

import os
import threading

import django
from django.apps import apps

if not apps.apps_ready:
    django.setup()

from asgiref.sync import sync_to_async
from django.core.cache import cache
from django.db import connections, transaction
from startup import query

from z4sql.app import App
from z4sql.client import current_attempt

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

app = App("connections")
ALIASES = ("default", "persistent")
_open_blocks = []


def perform(action: str) -> list[object]:
    if action == "crash" and not os.path.exists("crashed"):
        open("crashed", "w").close()
        os._exit(1)
    elif action == "hang":
        query("default", "SELECT 1")
        with open("hangs", "a") as hangs:
            print(current_attempt().timeout, file=hangs)
        threading.Event().wait()
    elif action == "leave_atomic":
        for alias in connections:
            _open_blocks.append(transaction.atomic(alias))
            _open_blocks[-1].__enter__()
            query(alias, "SELECT 1")
    elif action == "leave_failed":
        for alias in connections:
            query(alias, "BEGIN")
        for alias in ALIASES:
            try:
                query(alias, "SELECT 1 / 0")
            except django.db.DataError:
                continue
    elif action == "check":
        with transaction.atomic("file"):
            return [query(alias, "SELECT now() = statement_timestamp()")[0] for alias in ALIASES]
    else:
        cache.set(action, action)
        rows = [query(alias, "SELECT %s, pg_backend_pid(), pg_sleep(0.05)", action) for alias in ALIASES]
        values = [row[0] for row in rows] + [cache.get(action)]
        return [values, os.getpid(), [row[1] for row in rows]]
    return []


@task
def run(action):
    return perform(action)


app.task(name="process", process=True)(perform)
app.task(name="thread")(perform)


@app.task
async def coroutine(action: str) -> list[object]:
    return await sync_to_async(perform)(action)
