"""The settings of the Django worker."""

import os

SECRET_KEY = "test"
INSTALLED_APPS = ["z4sql.contrib.django", "django_app"]
OPTIONS = {"MAX_ATTEMPTS": 3, "NAMESPACE_PREFIX": f"{os.environ['FLEET']}.django."}
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "OPTIONS": OPTIONS}}
