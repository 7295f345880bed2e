"""The Django project of the rows in `benchmarks.features.django_tasks`."""
