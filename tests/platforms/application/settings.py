"""The Django settings of `client_checks.py`."""

SECRET_KEY = "not secret"
INSTALLED_APPS = ["z4sql.contrib.django", "django_jobs"]
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend"}}
