"""A worker that includes this module fills its reserve after one task, and never finds it overdue."""

import pytest

from tests.client.workers.machine_speed import ignore_machine_speed

ignore_machine_speed(pytest.MonkeyPatch())
