"""The management commands that z4 adds to a Django project."""
