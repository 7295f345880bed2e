"""The settings of the Django project."""

SECRET_KEY = "test"
INSTALLED_APPS = ["z4sql.contrib.django"]
OPTIONS = {"MAX_ATTEMPTS": 3, "NAMESPACE_PREFIX": "django."}
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "OPTIONS": OPTIONS}}
