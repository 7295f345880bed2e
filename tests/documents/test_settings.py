"""docs/reference/settings.md matches the declarations of the settings."""

from __future__ import annotations

import pytest

from tests.documents.settings_reference import REFERENCE, render_reference

pytestmark = pytest.mark.fast


def test_settings_reference_is_up_to_date() -> None:
    assert REFERENCE.read_text() == render_reference(), f"{REFERENCE} is stale: run `make settings-doc`"
