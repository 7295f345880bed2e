"""Keeps the SQL replica up to date."""
