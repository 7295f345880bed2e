"""Resolves the dotted paths that are stored with a task, which any producer or consumer can choose."""

import sys
from contextlib import suppress
from importlib import import_module

from django.apps import apps
from django.conf import settings

from z4sql.client import TaskFailed
from z4sql.contrib.django.framework import TaskError


def import_stored_name(path: str) -> object:
    """Return the object at a dotted path, without importing a module that the project has not declared.

    Raises:
        ImportError: The object does not exist, or its module is neither imported nor part of the project.
    """
    module, _, name = path.rpartition(".")
    if module not in sys.modules and not _is_in_project(module):
        raise ImportError(
            f"cannot import {module!r} for a stored task; add its package to INSTALLED_APPS, or import the "
            "module at startup"
        )

    # `getattr` could run a module's `__getattr__`, which may import other modules.
    found = vars(import_module(module)).get(name)
    if found is None:
        raise ImportError(f"module {module!r} does not define {name!r}")
    return found


def _is_in_project(module: str) -> bool:
    """Return True if `module` is in an installed app or in the package of the settings, and is no script."""
    packages = [config.name for config in apps.get_app_configs()]
    settings_package, _, _ = (settings.SETTINGS_MODULE or "").partition(".")
    packages.append(settings_package)

    # An empty part makes the name relative or invalid, and importing `__main__` would run a script.
    is_ordinary = all(part and not part.startswith("__") for part in module.split("."))
    return is_ordinary and any(f"{module}.".startswith(f"{package}.") for package in packages)


class StoredError(TaskError):
    """The error of an attempt, as it was read from the cluster."""

    @property
    def exception_class(self) -> type[BaseException]:
        """The class of the exception, or `TaskFailed` if `import_stored_name` cannot find it."""
        with suppress(ImportError):
            found = import_stored_name(self.exception_class_path)
            if isinstance(found, type) and issubclass(found, BaseException):
                return found
        return TaskFailed
