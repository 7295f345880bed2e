"""Celery tasks that retry explicitly and automatically."""

import os

from celery import Celery
from gateway import charge

app = Celery(broker=os.environ["BROKER_URL"])


@app.task(name="explicit", bind=True, max_retries=2)
def explicit(self, customer):
    try:
        charge(customer, self.request.retries + 1)
    except Exception as error:
        raise self.retry(exc=error, countdown=0) from error


@app.task(name="automatic", bind=True, autoretry_for=(Exception,), max_retries=2, default_retry_delay=0)
def automatic(self, customer):
    charge(customer, self.request.retries + 1)


@app.task(name="checkout")
def checkout(order):
    automatic.delay(order["customer"])
