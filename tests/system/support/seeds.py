"""Chooses the seed of a randomized history."""

import os

from tests.samples import first_seed


def chosen_seed() -> int:
    """Return ``LEDGER_SEED``, which replays a fault history, or else `first_seed`."""
    return int(os.environ.get("LEDGER_SEED", first_seed()))
