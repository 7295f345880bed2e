"""Read-only access to the task store, for the services, delivery and SQL."""
