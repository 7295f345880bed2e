"""The Django application that provides the ``z4_worker`` command."""

from django.apps import AppConfig


class Z4Config(AppConfig):
    """The Django app configuration. It sets the app label to ``z4``, which would otherwise be ``django``."""

    name = "z4sql.contrib.django"
    label = "z4"
