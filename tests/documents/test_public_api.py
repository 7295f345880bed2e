"""Compares the interfaces in the code with their checked-in listing, so that none changes by accident."""

from difflib import unified_diff

import pytest

from tests.documents.public_api import LISTING, list_public_api

pytestmark = pytest.mark.system


def test_public_api_matches_its_listing() -> None:
    listed = LISTING.read_text(encoding="utf-8").splitlines()
    if changes := [line for line in unified_diff(listed, list_public_api(), n=0) if line[1].isalpha()]:
        pytest.fail(
            "\n".join([f"The code (+) differs from tests/documents/{LISTING.name} (-):", *changes])
            + "\nIf docs/reference/stability.md allows this, run `make public-api` and update CHANGELOG.md.",
            pytrace=False,
        )
