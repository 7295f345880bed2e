"""The background tasks of the example project."""

from django.core.mail import send_mail

try:
    from django.tasks import task
except ImportError:  # Django 5 needs the django-tasks backport.
    from django_tasks import task


@task
def send_welcome(email: str) -> int:
    return send_mail("Welcome", "Thank you for signing up.", "shop@example.com", [email])
