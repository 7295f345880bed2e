"""The tasks and signal receivers of the test project."""

from functools import wraps
from pathlib import Path

from django.apps import apps
from django.db.models import TextChoices

from z4sql.contrib.django.framework import signals

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


class Status(TextChoices):
    PAID = "paid"


@task
def add(first, second=0):
    return first + second


@task(queue_name="mail")
async def echo(value):
    return value


@task(takes_context=True)
def fail(context, times):
    if context.attempt <= times:
        raise KeyError(f"attempt {context.attempt}")
    return context.attempt


@task
def count_rows(label):
    return apps.get_model("contenttypes.ContentType").objects.filter(app_label=label).count()


@task
def return_unstorable(name):
    return {"large": "x" * 100_000, "keys": {17: 30}, "set": {1}}[name]


def supply_session(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, session="session", **kwargs)

    return wrapper


@task
@supply_session
def decorated(value, session):
    return session + value


def record(signal, task_result, **_):
    (name,) = (
        name for name in ("enqueued", "started", "finished") if getattr(signals, f"task_{name}") is signal
    )
    with open("signals.log", "a") as log:
        print(name, task_result.id, task_result.status, file=log)
    if name == "finished":
        Path(f"{task_result.id}.counts").write_text(f"{task_result.attempts} {len(task_result.errors)}")


for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
    each.connect(record)


@task
def fail_with_foreign_class():
    raise type("Forged", (Exception,), {"__module__": "this"})
