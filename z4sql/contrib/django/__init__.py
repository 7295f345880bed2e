"""A backend for Django's task framework, and the ``z4_worker`` management command.

Add ``z4sql.contrib.django`` to ``INSTALLED_APPS``, and use ``z4sql.contrib.django.backend.Z4Backend`` in
``TASKS``. The backend uses ``django.tasks`` on Django 6, and the ``django-tasks`` backport on earlier
versions.
"""
