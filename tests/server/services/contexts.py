"""Builds a `ServiceContext` for tests that run one service without a peer."""

import asyncio
from collections.abc import Callable
from dataclasses import fields
from types import SimpleNamespace
from typing import Any

from z4sql.fairness.bulk_turns import BulkTurns
from z4sql.server.rpc.auth import Guard
from z4sql.server.services.context import ServiceContext
from z4sql.server.services.creation.rejections import RejectionLog
from z4sql.tasks.reading.reader import TaskReader


def build_context(*, reader: Any = None, now_us: int = 0, **components: Any) -> ServiceContext:
    """Return a `ServiceContext` for testing a service without a peer.

    `components` sets fields of the context. By default, the context reads tasks through `reader`, its clock
    always returns `now_us`, and its checks of disk space and lag pass. All other fields are None.
    """
    offset_us = reader.clock().offset_us if isinstance(reader, TaskReader) else 0
    defaults: dict[str, Any] = dict.fromkeys(field.name for field in fields(ServiceContext)) | {
        "state": SimpleNamespace(reader=lambda: reader, store=lambda: None, offset_us=lambda: offset_us),
        "recency": SimpleNamespace(is_recent=True, lag_ms=0, require=lambda _context: asyncio.sleep(0)),
        "bulk_turns": BulkTurns(),
        "clock": SimpleNamespace(wall_us=lambda: now_us),
        "reports": SimpleNamespace(check_disk_space=lambda *_, **__: None),
    }
    return ServiceContext(**defaults | components)


def build_rejection_log(guard: Guard | None = None, wall_us: Callable[[], int] = int) -> RejectionLog:
    """Return a log that exports no metric."""
    clock: Any = SimpleNamespace(wall_us=wall_us)
    metrics: Any = SimpleNamespace(record_rejected=lambda *_: None)
    return RejectionLog(guard, clock, metrics)
