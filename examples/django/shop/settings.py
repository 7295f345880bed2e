"""The settings of the example project. They are for development only."""

DEBUG = True
SECRET_KEY = "example"  # noqa: S105
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["z4sql.contrib.django"]
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"

TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend"}}
