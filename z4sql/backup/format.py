"""Backup files: one moment of a peer's whole state, as an archive that `tar --zstd -x` unpacks too.

First comes ``backup.json``, which says what it is; then the files of the state; then ``SHA256SUMS`` of them.
"""

from __future__ import annotations

import json
import sys
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, fields
from hashlib import sha256
from pathlib import Path
from typing import IO, BinaryIO, Final

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_INFO: Final = "backup.json"
_SUMS: Final = "SHA256SUMS"
_SMALL_BYTES_MAX: Final = 16 << 20
"""Of the two files that are read as a whole."""
_RECORD_BYTES: Final = 1 << 20
"""The archive is read by so much, and as long as some of these: what follows its end is not read with it."""
_COMPRESSION: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.nb_workers: 2,
}


class BrokenBackup(Exception):
    """The file is no backup, or not all of one, or was changed; nothing was made of it."""


@dataclass(slots=True, frozen=True)
class BackupInfo:
    """What a backup holds: the state of ``cluster_id`` after entry ``applied_index``, as ``peer`` had it.

    ``version``: of the z4 that made it. ``taken_at``: ISO 8601, UTC. ``cluster_version``: of the state.
    ``former_cluster_ids``: the clusters whose state that one went on with.
    """

    version: str
    cluster_id: str
    peer: str
    applied_index: int
    taken_at: str
    cluster_version: int = 0
    former_cluster_ids: Sequence[str] = ()

    @classmethod
    def decode(cls, data: bytes) -> BackupInfo:
        """What a later release may say besides is left out. :raises ValueError: :raises TypeError:"""
        said = json.loads(data)
        return cls(**{field.name: said[field.name] for field in fields(cls) if field.name in said})


@dataclass(slots=True, frozen=True)
class StateFile:
    """A file of the state; ``chunks`` together have ``size_bytes``."""

    name: str
    size_bytes: int
    chunks: Iterator[bytes]


def write_backup(target: BinaryIO, info: BackupInfo, files: Iterable[StateFile]) -> int:
    """Write a backup to ``target``; how many bytes of state it holds.

    :raises BrokenBackup: a file has not the size that was told. What ``files`` raises, and OSError.
    """
    total_bytes = 0
    sums: list[str] = []
    with zstd.open(target, "wb", options=_COMPRESSION) as archive:

        def add(name: str, size_bytes: int, chunks: Iterable[bytes]) -> None:
            member = tarfile.TarInfo(name)
            member.size, member.mode = size_bytes, 0o600
            archive.write(member.tobuf(tarfile.PAX_FORMAT))
            digest, written_bytes = sha256(), 0
            for chunk in chunks:
                digest.update(chunk)
                written_bytes += archive.write(chunk)
            if written_bytes != size_bytes:
                raise BrokenBackup(f"{name} has {written_bytes} bytes, and not {size_bytes}")
            archive.write(bytes(-size_bytes % tarfile.BLOCKSIZE))
            sums.append(f"{digest.hexdigest()}  {name}\n")

        text = json.dumps(asdict(info), indent=1).encode()
        add(_INFO, len(text), (text,))
        for file in files:
            add(file.name, file.size_bytes, file.chunks)
            total_bytes += file.size_bytes
        text = "".join(sums).encode()
        add(_SUMS, len(text), (text,))
        archive.write(bytes(2 * tarfile.BLOCKSIZE))
        archive.write(bytes(-archive.tell() % _RECORD_BYTES))
    return total_bytes


def read_backup(source: BinaryIO, into: Path | None = None) -> BackupInfo:
    """Check a whole backup; with ``into``, a new directory, write the files of its state there.

    :raises BrokenBackup: what was written until then is worthless. :raises OSError: from ``into``.
    """
    if into is not None:
        into.mkdir()
    sums: dict[str, str] = {}
    info: BackupInfo | None = None
    try:
        with (
            zstd.open(source) as plain,
            tarfile.open(fileobj=plain, mode="r|", bufsize=_RECORD_BYTES) as archive,
        ):
            checked: BackupInfo | None = None
            for member in archive:
                content = archive.extractfile(member)
                if checked is not None:
                    break
                if content is None or "/" in member.name or member.name.startswith("."):
                    raise BrokenBackup(f"holds {member.name!r}, which no backup has")
                if member.name == _SUMS:
                    checked = _checked(info, sums, content.read(_SMALL_BYTES_MAX).decode())
                elif info is None:
                    data = content.read(_SMALL_BYTES_MAX)
                    sums[member.name] = sha256(data).hexdigest()
                    info = BackupInfo.decode(data)
                else:
                    sums[member.name] = _copied(content, None if into is None else into / member.name)
            else:
                if checked is not None and not plain.read(1):
                    return checked
    except (zstd.ZstdError, tarfile.TarError, EOFError, ValueError, TypeError) as problem:
        raise BrokenBackup(f"cannot be read as a backup: {problem}") from problem
    raise BrokenBackup("is not whole: its end is missing" if checked is None else "goes on behind its end")


def _checked(info: BackupInfo | None, sums: dict[str, str], text: str) -> BackupInfo:
    told = {name: digest for digest, _, name in (line.partition("  ") for line in text.splitlines())}
    if info is None or told.keys() != sums.keys():
        raise BrokenBackup("has not the files that it should have")
    for name, digest in sums.items():
        if told[name] != digest:
            raise BrokenBackup(f"is damaged: {name} fails its checksum")
    return info


def _copied(content: IO[bytes], target: Path | None) -> str:
    """Copy a file, or only read it; its checksum."""
    digest = sha256()
    written = None if target is None else target.open("xb")
    try:
        while data := content.read(_RECORD_BYTES):
            digest.update(data)
            if written is not None:
                written.write(data)
    finally:
        if written is not None:
            written.close()
    return digest.hexdigest()
