"""Uses every database and cache at startup, in the main thread and in a thread that keeps its connections."""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from django.apps import AppConfig
from django.core.cache import cache
from django.db import connections

SOCKETS = set()
"""The sockets that the worker's process opened at startup."""


def list_sockets():
    found = set()
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found.add(os.readlink(entry))
    return {item for item in found if item.startswith("socket:")}


def query(alias, statement, *parameters):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchone() if cursor.description else None


def use_everything():
    for alias in connections:
        query(alias, "SELECT 1")
    cache.get("key")


def keep_connections(used):
    use_everything()
    connections["default"].close()
    used.set()
    while not Path("check").exists():
        time.sleep(0.05)
    use_everything()
    Path("checked").touch()


class Config(AppConfig):
    name = "startup"
    path = str(Path(__file__).parent)

    def ready(self):
        before, used = list_sockets(), threading.Event()
        use_everything()
        threading.Thread(target=keep_connections, args=(used,), daemon=True).start()
        used.wait()
        SOCKETS.update(list_sockets() - before)
