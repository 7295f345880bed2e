"""Uses every database and cache at startup."""

from pathlib import Path

from django.apps import AppConfig
from django.core.cache import cache
from django.db import connections


def query(alias, statement, *parameters):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchone() if cursor.description else None


class Config(AppConfig):
    name = "startup"
    path = str(Path(__file__).parent)

    def ready(self):
        for alias in connections:
            query(alias, "SELECT 1")
        cache.get("key")
        import jobs  # noqa: F401 - A stored task cannot import a module that is outside the apps.
