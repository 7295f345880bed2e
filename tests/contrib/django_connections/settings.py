"""A Django project with a pooled and a persistent PostgreSQL database, SQLite and a Redis cache."""

import os

_POSTGRESQL = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": os.environ["POSTGRESQL_HOST"],
    "USER": "z4",
    "NAME": "postgres",
}
SECRET_KEY = "test"
INSTALLED_APPS = ["z4sql.contrib.django", "startup.Config"]
DATABASES = {
    "default": _POSTGRESQL | {"OPTIONS": {"pool": {"min_size": 2}}},
    "persistent": _POSTGRESQL | {"CONN_MAX_AGE": None},
    "file": {"ENGINE": "django.db.backends.sqlite3", "NAME": "test.sqlite3", "CONN_MAX_AGE": None},
}
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["REDIS_URL"]}
}
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend"}}
LOGGING = {"version": 1}
