"""Django tasks."""

import onboarding
from gateway import charge

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task


@task(takes_context=True)
def job(context, customer):
    charge(customer, context.attempt)


@task
def checkout(order):
    job.enqueue(order["customer"])


@task
def onboard(path):
    return onboarding.onboard(path)


@task
async def onboard_async(path):
    return await onboarding.onboard_async(path)
