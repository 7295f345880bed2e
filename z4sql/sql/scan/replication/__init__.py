"""Keeps the SQL replica up to date, and fills its caches in the background."""
