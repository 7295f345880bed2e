"""Tests that the commands of each release keep their effect, so that mixed replicas do not diverge.

``recorded/RELEASE.json`` holds a log with every kind of command, for the first release of each cluster
version. For each part of the log, it has the hashes of the results and of the state that the release
produced. The file of a published release must never change. If the test fails for such a release, make the
change conditional on a new cluster version (``z4sql/versions.py``).

Only the release in development may be recorded again, after a change to the effect of its own commands or to
resolve a merge conflict. To do so, run ``python -m tests.tasks.test_recorded_commands``.
"""

import json
import tempfile
import zlib
from base64 import b85decode, b85encode
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from hashlib import blake2b
from pathlib import Path

import pytest

from raftcore.core.codec import decode_entries, encode_entry
from raftcore.core.types import Entry
from tests.tasks.random_log import RandomLog
from tests.tasks.task_log import opened
from z4sql.tasks.machine import TaskMachine
from z4sql.tasks.reading.reader import TaskReader
from z4sql.versions import NEWEST, OLDEST, RELEASE, RELEASES

RECORDED = Path(__file__).with_name("recorded")
SEED = 20
PARTS = 12
_ENTRIES_PER_PART = 60
_WIDTH = 100
FIRST_RELEASES = {one.cluster_version: one.name for one in reversed(RELEASES)}
"""The release that introduced each supported cluster version."""


@dataclass
class Part:
    """A section of a recorded log, with the hashes of its results and of the state after it was applied.

    The log entries are stored as compressed text.
    """

    entries: list[str]
    count: int
    results: str
    state: str


def play(machine: TaskMachine, entries: Sequence[Entry]) -> tuple[str, str]:
    """Apply the entries and return the hashes of their results and of the state."""
    results = blake2b(digest_size=16)
    for result in (result for entry_results in machine.apply(entries) for result in entry_results):
        results.update(len(result).to_bytes(4, "big") + result)
    return results.hexdigest(), TaskReader(machine.store).state_hash()


def record(directory: Path) -> Iterator[Part]:
    """Generate the log to record for this release, and yield it in sections.

    The log starts at the oldest supported cluster version, without a search index, and is then upgraded.
    """
    machine, log = (
        opened(directory / "state", offset_us=0),
        RandomLog(SEED, opened(directory / "witness", offset_us=0), OLDEST),
    )
    for number in range(PARTS):
        log.maintains_index = number >= PARTS // 6
        if number == PARTS // 6:
            log.log.cluster_version = NEWEST
        entries = [log.grow()[0] for _ in range(_ENTRIES_PER_PART)]
        text = b85encode(zlib.compress(b"".join(map(encode_entry, entries)), 9)).decode()
        lines = [text[at : at + _WIDTH] for at in range(0, len(text), _WIDTH)]
        yield Part(lines, len(entries), *play(machine, entries))


@pytest.mark.parametrize("release", FIRST_RELEASES.values())
def test_recorded_commands_produce_same_results_and_state(tmp_path: Path, release: str) -> None:
    machine = opened(tmp_path / "state", offset_us=0)
    parts = [Part(**part) for part in json.loads((RECORDED / f"{release}.json").read_text())]
    assert len(parts) == PARTS
    for number, part in enumerate(parts, start=1):
        data = zlib.decompress(b85decode("".join(part.entries)))
        entries, end = decode_entries(memoryview(data), 0, part.count)
        assert end == len(data)
        assert play(machine, entries) == (part.results, part.state), (
            f"part {number}: a replica of {release} would have another result or state. {__doc__}"
        )
    machine.close()


if __name__ == "__main__":
    if FIRST_RELEASES[NEWEST] != RELEASE:
        raise SystemExit(f"cannot record cluster version {NEWEST} again, because it is published")
    with tempfile.TemporaryDirectory() as temporary:
        created = [asdict(part) for part in record(Path(temporary))]
    (RECORDED / f"{RELEASE}.json").write_text(json.dumps(created, indent=0) + "\n")
