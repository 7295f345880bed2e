"""A Django project that sends a welcome email in the background."""
