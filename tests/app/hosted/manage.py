"""A Django project whose settings exist only in its management script."""

import os
import sys

from django.conf import settings
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "unused"
    options = {"NAMESPACE_PREFIX": f"{os.environ['APP_NAME']}."}
    settings.configure(
        INSTALLED_APPS=["z4sql.contrib.django", "decorated"],
        TASKS={"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend", "OPTIONS": options}},
    )
    if "ECHO_PORT" in os.environ:
        import connected  # noqa: F401 - Opens the connections.

    execute_from_command_line(sys.argv)
