"""Reads the results that Celery has stored."""

from __future__ import annotations

from celery.result import AsyncResult


def describe(result: AsyncResult) -> str:
    """Return the stored state and the class of its value. `AsyncResult` would cache a final state."""
    meta = result.backend.get_task_meta(result.id, cache=False)
    return f"{meta['status']} {type(meta['result']).__name__}"
