"""A shop with typed, Celery and Django tasks, whose payment gateway is down.

`test_incident.py` imports this module in the processes that enqueue and run the tasks.
"""

import logging
import os
import uuid
from datetime import timedelta

import django
from celery import Celery, Task, chain
from django.conf import settings

from z4sql.app import App

MARKUP = "<img src=x onerror=alert(1)>"
CUSTOMERS = [f"cus_{number}" for number in range(110, 122)]
"""Every third customer, starting with the first, has a card that the failing gateway processes."""
BAD_RELEASE = "v2"

app = App("shop")
celery = Celery("billing", broker=f"z4://{os.environ.get('Z4_ENDPOINT')}/billing")
log = logging.getLogger("shop")


class GatewayError(Exception):
    pass


@celery.task(name="billing.make_invoice")
def make_invoice(customer: str) -> dict[str, object]:
    return {"customer": customer, "cents": 1999}


@celery.task(name="billing.charge", bind=True, max_retries=2)
def charge(self: Task, invoice: dict[str, object]) -> object:
    if CUSTOMERS.index(str(invoice["customer"])) % 3 == 0:
        log.warning("charging %s %s", invoice["customer"], MARKUP)
        try:
            if not self.request.retries:
                raise TimeoutError("the gateway did not respond")
            raise GatewayError(f"502 for {invoice['customer']}, request {uuid.uuid4()} {MARKUP}")
        except (GatewayError, TimeoutError) as error:
            raise self.retry(exc=error, countdown=0.1) from error
    return invoice["customer"]


@celery.task(name="billing.send_receipt")
def send_receipt(customer: str) -> None:
    pass


@app.task
def sign_up(email: str) -> None:
    send_welcome.using(batch="newsletter").enqueue(email, {"template": MARKUP})


@app.task(min_backoff=timedelta(hours=1), max_backoff=timedelta(hours=1))
def send_welcome(email: str, options: dict[str, str]) -> None:
    if os.environ["Z4_APP_RELEASE"] == BAD_RELEASE:
        log.warning("rendering the template for %s", email)
        raise LookupError(f"no template for {email}")


@app.task
def send_summary() -> None:
    pass


def resize_image(path: str, width: int) -> None:
    pass


def enqueue_celery_and_django_tasks() -> None:
    for customer in CUSTOMERS:
        chain(make_invoice.s(customer), charge.s(), send_receipt.s()).delay()
    _enqueue_django_task("photos/cat.png")


def enqueue_for_customer(email: str) -> None:
    """Enqueue one Celery task and one Django task that have `email` as an argument."""
    send_receipt.delay(email)
    _enqueue_django_task(email)


def _enqueue_django_task(path: str) -> None:
    settings.configure(TASKS={"default": {"BACKEND": "z4sql.contrib.django.backend.Z4Backend"}})
    django.setup()
    tasks = __import__("django.tasks" if django.VERSION >= (6,) else "django_tasks", fromlist=["task"])
    tasks.task(resize_image).enqueue(path, width=640)
