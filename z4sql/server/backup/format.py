"""Reads and writes backup files, which hold a point-in-time copy of a peer's whole state.

A backup is a zstd-compressed tar archive that `tar --zstd -x` can unpack. It contains the description
``backup.json``, then the state files, and finally ``SHA256SUMS``.
"""

import json
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from compression import zstd
from contextlib import nullcontext
from dataclasses import asdict, dataclass, fields
from hashlib import sha256
from pathlib import Path
from typing import IO, BinaryIO, Final

_INFO: Final = "backup.json"
_SUMS: Final = "SHA256SUMS"
_MAX_SMALL_BYTES: Final = 16 << 20
"""The maximum number of bytes that are read into memory from ``backup.json`` or ``SHA256SUMS``."""
_RECORD_BYTES: Final = 1 << 20
"""The size of each read from a backup's tar stream, in bytes.

The stream is padded to a multiple of this size. The tar reader therefore never reads past the end of the
backup, and unexpected trailing data can be detected.
"""
_COMPRESSION: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.nb_workers: 2,
}


class InvalidBackup(Exception):
    """The file is not a backup, or is truncated or corrupt. Nothing was restored from it."""


@dataclass(slots=True, frozen=True)
class BackupInfo:
    """The description of a backup, stored in ``backup.json``.

    Attributes:
        version: The z4 release that created the backup.
        cluster_id: The cluster whose state the backup holds.
        peer: The peer from which it was taken.
        applied_index: The index of the last log entry that the state includes.
        taken_at: The time of the backup, in ISO 8601 format and UTC.
        cluster_version: The cluster's feature version when the backup was taken. It determines which data
            formats the backup may contain.
        former_cluster_ids: The earlier clusters from which this cluster inherited its state.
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
        """Parse ``backup.json``, ignoring unknown fields that a later release may have added.

        Raises:
            ValueError: If `data` is not valid JSON.
            TypeError: If a required field is missing.
        """
        decoded = json.loads(data)
        return cls(**{field.name: decoded[field.name] for field in fields(cls) if field.name in decoded})


@dataclass(slots=True, frozen=True)
class StateFile:
    """One file of a peer's state, streamed as `chunks` whose lengths add up to `size_bytes`."""

    name: str
    size_bytes: int
    chunks: Iterator[bytes]


def write_backup(target: BinaryIO, info: BackupInfo, files: Iterable[StateFile]) -> int:
    """Write a backup to `target`, and return the uncompressed size of the state files in bytes.

    Exceptions raised while iterating over `files` propagate to the caller.

    Raises:
        InvalidBackup: If a file's content does not match its declared size.
        OSError: If `target` cannot be written.
    """
    total_bytes = 0
    sums: list[str] = []
    with zstd.open(target, "wb", options=_COMPRESSION) as archive:

        def add(name: str, size_bytes: int, chunks: Iterable[bytes]) -> None:
            """Write one tar entry: its header, its content, and padding up to the end of a block."""
            header = tarfile.TarInfo(name)
            header.size = size_bytes
            header.mode = 0o600
            archive.write(header.tobuf(tarfile.PAX_FORMAT))

            digest = sha256()
            written_bytes = 0
            for chunk in chunks:
                digest.update(chunk)
                written_bytes += archive.write(chunk)
            if written_bytes != size_bytes:
                raise InvalidBackup(
                    f"cannot back up {name}: expected {size_bytes} bytes, got {written_bytes}"
                )

            archive.write(bytes(-size_bytes % tarfile.BLOCKSIZE))
            sums.append(f"{digest.hexdigest()}  {name}\n")

        description = json.dumps(asdict(info), indent=1).encode()
        add(_INFO, len(description), (description,))

        for file in files:
            add(file.name, file.size_bytes, file.chunks)
            total_bytes += file.size_bytes

        checksums = "".join(sums).encode()
        add(_SUMS, len(checksums), (checksums,))

        # Two blocks of zeros end a tar archive. The padding after them completes the last record.
        archive.write(bytes(2 * tarfile.BLOCKSIZE))
        archive.write(bytes(-archive.tell() % _RECORD_BYTES))

    return total_bytes


def read_backup(source: BinaryIO, into: Path | None = None) -> BackupInfo:
    """Verify a backup's structure and checksums, optionally extract it, and return its description.

    Args:
        source: The backup, which is read once.
        into: A directory to create for the state files, or None to only verify.

    Raises:
        InvalidBackup: If the backup is invalid. Any files already extracted must be discarded.
        OSError: If `into` cannot be created or written.
    """
    if into is not None:
        into.mkdir()

    try:
        with (
            zstd.open(source) as plain,
            tarfile.open(fileobj=plain, mode="r|", bufsize=_RECORD_BYTES) as archive,
        ):
            info, has_extra_entry = _read_entries(archive, into)
            if info is not None and not has_extra_entry and not plain.read(1):
                return info
    except (zstd.ZstdError, tarfile.TarError, EOFError, ValueError, TypeError) as problem:
        raise InvalidBackup(f"cannot be read as a backup: {problem}") from problem

    if info is None:
        raise InvalidBackup("is truncated: the checksum file is missing")
    raise InvalidBackup("has unexpected data after the end of the backup")


def _read_entries(archive: tarfile.TarFile, into: Path | None) -> tuple[BackupInfo | None, bool]:
    """Read and verify the entries of a backup, and extract the state files unless `into` is None.

    Returns:
        The description, or None if the checksum file is missing, and whether an entry follows that file.
    """
    sums: dict[str, str] = {}
    info: BackupInfo | None = None
    verified_info: BackupInfo | None = None
    for entry in archive:
        content = archive.extractfile(entry)
        if verified_info is not None:
            return verified_info, True

        # A name must not be able to refer to a file outside `into`.
        if content is None or "/" in entry.name or entry.name.startswith("."):
            raise InvalidBackup(f"is not a valid backup: unexpected entry {entry.name!r}")

        if entry.name == _SUMS:
            checksums = content.read(_MAX_SMALL_BYTES).decode()
            verified_info = _verify_checksums(info, sums, checksums)
        elif info is None:
            # The first entry is the description.
            description = content.read(_MAX_SMALL_BYTES)
            sums[entry.name] = sha256(description).hexdigest()
            info = BackupInfo.decode(description)
        else:
            target = None if into is None else into / entry.name
            sums[entry.name] = _copy_and_hash(content, target)

    return verified_info, False


def _verify_checksums(info: BackupInfo | None, sums: dict[str, str], text: str) -> BackupInfo:
    """Return `info` if the computed digests `sums` equal those in `text`, the content of ``SHA256SUMS``."""
    expected: dict[str, str] = {}
    for line in text.splitlines():
        digest, _, name = line.partition("  ")
        expected[name] = digest

    if info is None or expected.keys() != sums.keys():
        raise InvalidBackup("is damaged: its files do not match the checksum list")
    for name, digest in sums.items():
        if expected[name] != digest:
            raise InvalidBackup(f"is damaged: {name} fails its checksum")
    return info


def _copy_and_hash(content: IO[bytes], target: Path | None) -> str:
    """Return the hexadecimal SHA-256 digest of `content`, and copy it to `target` unless that is None."""
    digest = sha256()
    output = nullcontext() if target is None else target.open("xb")
    with output as written:
        while data := content.read(_RECORD_BYTES):
            digest.update(data)
            if written is not None:
                written.write(data)
    return digest.hexdigest()
