"""The settings of the Django project that `tests/contrib/test_django.py` runs."""

SECRET_KEY = "test"
INSTALLED_APPS = ["z4sql.contrib.django", "django.contrib.contenttypes", "jobs"]
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{name}.sqlite3"} for name in ("default", "other")
}
TASKS = {
    "default": {
        "BACKEND": "z4sql.contrib.django.backend.Z4Backend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"MAX_ATTEMPTS": 2, "ALIASES": {"former.plus": "jobs.add"}},
    }
}
