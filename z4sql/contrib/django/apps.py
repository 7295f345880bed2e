"""The Django application that provides the ``z4_worker`` command."""

from django.apps import AppConfig


class Z4Config(AppConfig):
    """Gives the application the label ``z4``. Its default label would be ``django``."""

    name = "z4sql.contrib.django"
    label = "z4"
