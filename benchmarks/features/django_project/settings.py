"""The settings of the project. Its backend finds the cluster through ``Z4_ENDPOINT``."""

INSTALLED_APPS = ["z4sql.contrib.django"]
TASKS = {"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "QUEUES": ["default", "unserved"]}}
