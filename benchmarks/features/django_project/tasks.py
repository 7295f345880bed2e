"""The task of the project."""

from typing import Any

try:
    from django.tasks import task
except ImportError:  # Django 5.2 needs the backport.
    from django_tasks import task


@task
def count_items(items: list[dict[str, Any]]) -> int:
    return len(items)
