"""Builds a `ServiceContext` for tests that run one service without a peer."""

from __future__ import annotations

from dataclasses import fields
from types import SimpleNamespace
from typing import Any

from z4sql.services.context import ServiceContext


def build_context(*, reader: Any = None, now_us: int = 0, **components: Any) -> ServiceContext:
    """Return a context with `components`, whose state returns `reader` and whose clock reads `now_us`.

    The disks always have free space. Every other component is None.
    """
    defaults: dict[str, Any] = dict.fromkeys(field.name for field in fields(ServiceContext)) | {
        "state": SimpleNamespace(reader=lambda: reader, store=lambda: None, offset_us=lambda: 0),
        "clock": SimpleNamespace(now_us=lambda: now_us),
        "reports": SimpleNamespace(check_disk_space=lambda *_: None),
    }
    return ServiceContext(**defaults | components)
