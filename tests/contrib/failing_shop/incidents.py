"""Typed, Celery and Django tasks that fail, hang or block others, as their argument `plan` specifies.

The functions at the end enqueue one incident for each ticket.
"""

import os
import threading
import time
from pathlib import Path

import django
from celery import Celery, chord
from django.apps import apps

from z4sql.app import App
from z4sql.client import current_attempt

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
if not apps.loading:
    django.setup()
from django_jobs import task  # noqa: E402 - it needs the settings

app = App("typed", encryption_keys={"k": "A" * 43 + "="})
celery = Celery(broker=os.environ["BROKER_URL"], backend=os.environ["BROKER_URL"])
EXPORT_TIMEOUT_S = 3600
FAST = {"min_backoff": 0, "max_backoff": 0}


def act(plan, run):
    """Perform the action of a run, which is the last one if the plan is shorter."""
    action = plan.split()[: run + 1][-1]
    if action.isdigit():
        raise OSError(f"the gateway returned {action}")
    if action == "hang":
        threading.Event().wait()
    elif action == "slow":
        while Path(os.environ["STAGING"]).exists():
            time.sleep(0.05)
        time.sleep(1.5)
    elif action == "crash":
        os._exit(1)


def run_plan(ticket: str, plan: str = "ok") -> None:
    act(plan, current_attempt().task.attempts - 1)


charge = app.task(name="charge", max_attempts=3, **FAST)(run_plan)
sync = app.task(name="sync", min_backoff=3600, max_backoff=3600)(run_plan)
export = app.task(name="export", attempt_timeout=EXPORT_TIMEOUT_S, max_concurrency=1)(run_plan)
mail = app.task(name="mail")(run_plan)


@app.task(max_attempts=3, process=True, **FAST)
def order(ticket: str, plan: str) -> None:
    attempt = current_attempt()
    attempt.step("reserve", lambda: "step value")
    attempt.step("pay", lambda: run_plan(ticket, plan))
    attempt.sleep("cool off", 3600)


@app.task(encrypt=["card"], max_attempts=1, **FAST)
def secret(ticket: str, card: str) -> None:
    try:
        current_attempt().step("pay", lambda: int(card))
    finally:
        current_attempt().step("undo", lambda: card)


@celery.task(name="call", bind=True, max_retries=2)
def call(self, ticket, plan="ok", **retry):
    try:
        act(plan, self.request.retries)
    except OSError as error:
        raise self.retry(exc=error, **{"countdown": 0} | retry) from error


@celery.task(name="thumbnail", acks_late=True)
def thumbnail(ticket):
    act("slow", 0)
    act("crash", 0)


@task
def job(ticket, plan="ok"):
    run_plan(ticket, plan)


def stage_typed():
    for ticket in ("errors", "other", "other"):
        charge.enqueue(ticket, "503 400")
    for ticket, plan in (("step twice", "503 ok"), ("step crash", "crash ok"), ("step dead", "500")):
        order.enqueue(ticket, plan)
    secret.enqueue("encrypted", "card number")
    sync.using(group="a", batch="import").enqueue("blocker", "409")
    mail.using(group="a").enqueue("group")
    mail.using(batch="import").enqueue("member")
    mail.using(after_batch="import").enqueue("batch")
    charge.using(group="b", batch="past").enqueue("past blocker", "502 slow")
    mail.using(group="b").enqueue("past group")
    mail.using(after_batch="past").enqueue("past batch")
    for ticket, plan in [("usual", "ok")] * 3 + [("hung", "hang"), ("limit", "ok")]:
        export.enqueue(ticket, plan)
    for plan in ("ok", "ok", "changed"):
        mail.using(unique_key="welcome", delay=3600).enqueue("duplicate", plan)


def stage_celery():
    call.delay("celery dead", "503 400")
    call.delay("celery moved", "429 422", priority=5)
    call.delay("celery waits", "504", countdown=3600)
    call.delay("celery later", "504", countdown=36000)
    chord([call.s("chord"), call.s("chord culprit", "410")])(call.si("never"))
    chord([call.s("fast"), call.s("chord last", "slow")])(call.si("chord callback"))
    call.apply_async(("celery hung", "hang"), time_limit=3600)


def stage_django():
    job.enqueue("django dead", "500")


def stage_busy_worker():
    for ticket, plan in (
        ("hog", "slow"),
        ("django late", "ok"),
        ("django hung", "hang"),
        ("django waits", "ok"),
    ):
        job.enqueue(ticket, plan)
