"""The settings of the Django project."""

import os

SECRET_KEY = "test"
INSTALLED_APPS = ["z4sql.contrib.django", "django_jobs"]
if "STAGING" in os.environ:
    INSTALLED_APPS.append("incidents")
OPTIONS = {"MAX_ATTEMPTS": 3, "NAMESPACE_PREFIX": "django."}
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "OPTIONS": OPTIONS}}
