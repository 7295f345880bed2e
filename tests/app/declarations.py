"""Simulates the expiry of the declarations that workers have stored."""

from __future__ import annotations

from z4sql.app.policies import PolicyReconciler
from z4sql.client import Client


def expire(client: Client, *workers: PolicyReconciler) -> None:
    """Delete the keys that expire a minute after the workers have crashed."""
    for key in client.keys.list():
        if any(f"/{worker._generation}" in key.key for worker in workers):
            client.keys.delete(key.key)
