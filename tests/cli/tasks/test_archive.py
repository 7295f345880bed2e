"""Tests for the periodic rounds of ``z4 archive`` when it runs as a service."""

from argparse import Namespace
from asyncio import Event
from datetime import timedelta
from pathlib import Path

import pytest

from z4sql.archive import archiver as archive
from z4sql.cli.tasks import archive as command


async def test_each_round_creates_a_new_destination_to_reload_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each periodic archiving run creates a new client for the object store.

    A client keeps the credentials that it was created with, so reusing it would ignore renewed credentials.
    """
    created: list[archive.Destination] = []

    async def round_of(_options: Namespace, archiver: archive.Archiver, stopping: Event) -> int:
        assert archiver.destination not in created
        created.append(archiver.destination)
        if len(created) == 3:
            stopping.set()
        return 0

    monkeypatch.setattr(command, "_archive", round_of)
    options = Namespace(to=str(tmp_path), format=None, every=timedelta(milliseconds=1))
    await command._archive_periodically(options, None)
    assert len(created) == 3
