"""Chooses the seed of a randomized history."""

from __future__ import annotations

import os

from tests.samples import first_seed


def chosen_seed() -> int:
    return int(os.environ.get("LEDGER_SEED", first_seed()))
