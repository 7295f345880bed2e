"""Stores in a file how much of each log is synced, and checks a log store for losses when it is opened.

The file holds a checksum, a header, one record (watermark) for each replica, and the host's identity as JSON.
It is overwritten in place. The fields that change come first, so that an update touches only one disk sector
if there are at most seven replicas.
"""

import os
import shutil
import struct
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from zlib import crc32

import structlog

from raftcore.core.errors import Corrupt, DataLost, OnlyReplicaDamaged
from raftcore.core.types import NO_LOG, HardState, Index, LogEnd
from raftcore.storage.base import HostIdentity, decode_identity, encode_identity
from raftcore.storage.directory import PRIVATE, sync_directory
from raftcore.storage.log_store import RocksLogStore
from raftcore.storage.watermark import ReplicaId, Watermark, Watermarks, reconcile

log = structlog.get_logger()

DAMAGED = "damaged"
"""The name of the subdirectory in which a log store's damaged files are preserved for inspection.

The subdirectory is deleted when the host next starts with a fully repaired log.
"""

_STORE_FILES = ("CURRENT", "MANIFEST-*", "OPTIONS-*", "*.sst", "*.log")
_CRC = struct.Struct("<I")
_HEADER = struct.Struct("<QII")
"""The binary file header: `Watermarks.generation`, the number of records and the identity's length."""
_RECORD = struct.Struct("<8Q?")
"""One replica's record: shard, replica id, term, vote, log end, repair target and sole-voter flag."""


class WatermarkFile:
    """The file that records how much of each log is synced, so that lost entries are detected at startup.

    `sync` may run in another thread.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptor: int | None = None
        self._is_directory_synced = False
        self._identity: HostIdentity | None = None
        self._encoded_identity = b""

    def read(self) -> Watermarks | None:
        """Return the recorded watermarks, or None if the file is missing or damaged.

        Raises:
            OSError: The file exists but cannot be read.
        """
        try:
            data = self.path.read_bytes()
        except FileNotFoundError:
            return None
        watermarks = _decode(data)
        if watermarks is None:
            log.warning("log_watermark_damaged", path=str(self.path))
        return watermarks

    def write(self, watermarks: Watermarks) -> None:
        """Write the synced positions of the logs to the file, without syncing the file itself.

        Raises:
            OSError: If the file cannot be written.
        """
        identity = watermarks.identity
        if identity is None:
            return
        if identity is not self._identity:
            self._encoded_identity = encode_identity(identity)
            self._identity = identity

        if self._descriptor is None:
            self.path.parent.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
            self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)

        logs = watermarks.logs
        header = _HEADER.pack(watermarks.generation, len(logs), len(self._encoded_identity))
        records = map(_encode_record, logs, logs.values(), strict=True)
        body = b"".join((header, *records, self._encoded_identity))
        os.pwrite(self._descriptor, _CRC.pack(crc32(body)) + body, 0)

    def sync(self) -> None:
        """Make the recorded watermarks survive a power cut.

        Raises:
            OSError: The disk failed.
        """
        if self._descriptor is None:
            return

        os.fsync(self._descriptor)
        if not self._is_directory_synced:
            sync_directory(self.path.parent)
            self._is_directory_synced = True

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def open_log_store(path: Path, recorded: Watermarks | None, *, accept_loss: bool = False) -> RocksLogStore:
    """Open a log store, salvage its intact data, and start the repair of any entries that it has lost.

    Args:
        path: The directory of the store.
        recorded: The synced log positions from the host's `WatermarkFile`. If this is None, the extent of a
            loss cannot be determined, so any damage is an error.
        accept_loss: Whether to open the store even if no other replica can repair it, as disaster recovery
            requires.

    Returns:
        The open store.

    Raises:
        OnlyReplicaDamaged: If the only voter of a shard has lost entries, and ``accept_loss`` is false.
        Corrupt: If the store is damaged, and ``recorded`` is None.
        StorageError: If the store cannot be opened for another reason.
    """
    if recorded is None or recorded.identity is None:
        return RocksLogStore(path)

    # No other replica can repair the log of a shard's only voter.
    irreplaceable: list[ReplicaId] = []
    if not accept_loss:
        irreplaceable = [replica for replica, watermark in recorded.logs.items() if watermark.is_sole_voter]

    store = _salvage(path, may_discard=not irreplaceable)
    try:
        if not _is_same_host(store.identity(), recorded.identity):
            return store

        repairs = reconcile(store, recorded)
        for (shard, node), repair in repairs.items():
            _, last_index = store.bounds(shard, node)
            log.error(
                "log_damaged",
                shard=shard,
                node=node,
                last_index=last_index,
                synced_index=recorded.logs[shard, node].end.last_index,
                term=repair.hard_state.term,
            )

        # This includes the logs whose repair started before this restart.
        damaged = {
            replica: watermark
            for replica, watermark in store.watermarks().logs.items()
            if watermark.repair_target != NO_LOG
        }
        unrepairable = damaged.keys() & irreplaceable
        if unrepairable:
            shard, node = min(unrepairable)
            _, end, target, _ = damaged[shard, node]
            raise OnlyReplicaDamaged(
                f"{path}: the log of shard {shard} ends at entry {end.last_index}, but it was synced "
                f"up to entry {target.last_index}, and no other peer can repair it"
            )

        if not damaged:
            shutil.rmtree(path / DAMAGED, ignore_errors=True)
    except BaseException:
        store.close()
        raise
    return store


def _is_same_host(found: HostIdentity | None, recorded: HostIdentity) -> bool:
    """Return True if the watermark file, which holds the identity ``recorded``, applies to this log store.

    ``found`` is the identity in the store. The file does not apply if, for example, it was written before a
    disaster recovery.
    """
    if found is None:
        return True

    # Replica ids are never reused, so a higher id than the recorded one belongs to a later replica.
    recorded_nodes = dict(recorded.replicas)
    has_rejoined = any(node > recorded_nodes.get(shard, node) for shard, node in found.replicas)

    cluster_ids = (recorded.cluster_id, *recorded.replaced_cluster_ids)
    return found.name == recorded.name and found.cluster_id in cluster_ids and not has_rejoined


def _salvage(path: Path, *, may_discard: bool) -> RocksLogStore:
    """Open a log store, and recover as much of its data as possible if it is damaged.

    If the store cannot be opened intact, drop the first damaged record and all later ones. If that also fails
    and ``may_discard`` is true, replace the store with an empty one.
    """
    try:
        return _open_verified(path, stop_at_damage=False)
    except (Corrupt, DataLost) as error:
        log.warning("log_unreadable", path=str(path), error=str(error))

    _preserve_files(path)
    try:
        return _open_verified(path, stop_at_damage=True)
    except (Corrupt, DataLost) as error:
        if not may_discard:
            raise OnlyReplicaDamaged(f"{error}, and no other peer can repair the log") from error

    for file in _list_store_files(path):
        file.unlink()
    return RocksLogStore(path)


def _open_verified(path: Path, *, stop_at_damage: bool) -> RocksLogStore:
    store = RocksLogStore(path, stop_at_damage=stop_at_damage)
    try:
        store.verify()
    except BaseException:
        store.close()
        raise
    return store


def _preserve_files(path: Path) -> None:
    """Hard-link the files of a damaged store into `DAMAGED`, before salvaging deletes them."""
    damaged_directory = path / DAMAGED
    damaged_directory.mkdir(mode=PRIVATE, exist_ok=True)
    for file in _list_store_files(path):
        # The suffix hides the file from tools that search the directory for RocksDB's files.
        link = damaged_directory / f"{file.name}.{DAMAGED}"
        # Linking fails if an earlier attempt already created the link, which is then retained.
        with suppress(OSError):
            os.link(file, link)


def _list_store_files(path: Path) -> list[Path]:
    """Return the files that hold a RocksDB store. The application may have others in the same directory."""
    return [file for pattern in _STORE_FILES for file in path.glob(pattern)]


@lru_cache(maxsize=256)
def _encode_record(replica: ReplicaId, watermark: Watermark) -> bytes:
    """Encode the record of one replica. The result is cached, because a sync changes few of the records."""
    state, end, target, is_sole_voter = watermark
    return _RECORD.pack(*replica, state.term, state.vote, *end, *target, is_sole_voter)


def _decode(data: bytes) -> Watermarks | None:
    """Decode the contents of a watermark file, or return None if they are truncated or damaged."""
    records_at = _CRC.size + _HEADER.size
    if len(data) < records_at:
        return None

    generation, count, identity_bytes = _HEADER.unpack_from(data, _CRC.size)
    identity_at = records_at + count * _RECORD.size
    end = identity_at + identity_bytes
    if len(data) < end:
        return None

    # The file is never truncated, so the rest of a longer, earlier version may follow `end`.
    (checksum,) = _CRC.unpack_from(data)
    if checksum != crc32(data[_CRC.size : end]):
        return None

    logs = {}
    for record in _RECORD.iter_unpack(data[records_at:identity_at]):
        shard, node, term, vote, last_term, last_index, target_term, target_index, is_sole_voter = record
        # The commit index is not recorded.
        hard_state = HardState(term, vote, Index(0))
        log_end = LogEnd(last_term, last_index)
        repair_target = LogEnd(target_term, target_index)
        logs[shard, node] = Watermark(hard_state, log_end, repair_target, is_sole_voter)

    identity = decode_identity(data[identity_at:end])
    return Watermarks(generation, identity, logs)
