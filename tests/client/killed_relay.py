"""Runs the relay from `examples/outbox` and kills it at a chosen step."""

from __future__ import annotations

import importlib.util
import os
import signal
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import psycopg

from z4sql.client import Client

RELAY = Path(__file__).resolve().parents[2] / "examples" / "outbox" / "relay.py"
STEPS = 16
"""The number of points at which the relay can be killed.

There is one before and one after each operation that the relay needs to connect and to process one batch.
"""


def load() -> Any:
    """Import the relay example and return its module."""
    spec = importlib.util.spec_from_file_location("relay", RELAY)
    assert spec is not None and spec.loader is not None
    relay = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(relay)
    return relay


def run(address: str, endpoint: str, last_step: int | None) -> None:
    """Run the relay until it is killed. If `last_step` is given, it kills itself at that step."""
    relay = load()
    steps = count()

    def step() -> None:
        if next(steps) == last_step:
            os.kill(os.getpid(), signal.SIGKILL)

    def count_steps(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            step()
            result = function(*args, **kwargs)
            step()
            return result

        return call

    for kind, name in (
        (psycopg.Connection, "execute"),
        (psycopg.Transaction, "__enter__"),
        (psycopg.Transaction, "__exit__"),
        (Client, "create_many"),
    ):
        setattr(kind, name, count_steps(getattr(kind, name)))
    relay.main(address, endpoint)
