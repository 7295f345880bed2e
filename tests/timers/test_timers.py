"""Tests that every listed timer exists, and that a process has its real value only on request."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.timers.sitecustomize import ELECTION, TIMERS, VARIABLE

pytestmark = [pytest.mark.system, pytest.mark.real_timers("outage")]

PRINT_VALUES = """
import importlib, inspect, sys

for argument in sys.argv[1:]:
    module_name, attribute = argument.split(":")
    module = importlib.import_module(module_name)
    class_name, _, name = attribute.rpartition(".")
    if class_name:
        print(inspect.signature(getattr(module, class_name)).parameters[name].default)
    else:
        print(getattr(module, name))
"""


def test_child_process_has_the_real_value_of_only_the_requested_timer() -> None:
    timers = [(name, timer) for name in TIMERS for timer in TIMERS[name]]
    arguments = [f"{timer.module}:{timer.attribute}" for _, timer in timers]
    # Only the peers of a cluster without elections have that timer changed.
    environment = os.environ | {VARIABLE: f"{os.environ[VARIABLE]} {ELECTION}"}

    command = [sys.executable, "-c", PRINT_VALUES, *arguments]
    output = subprocess.check_output(command, env=environment, text=True)

    values = output.split()
    real = {name for (name, timer), value in zip(timers, values, strict=True) if value != str(timer.value)}
    assert real == {"outage"}
