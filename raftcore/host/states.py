"""Locates each replica's state machine directory, and verifies that it matches the host's log.

The log is often stored on a separate disk, and that disk may be missing or the wrong one. The data of former
replicas is therefore deleted only after this check has passed.
"""

import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from raftcore.core.codec import decode_group
from raftcore.core.errors import Corrupt, DataLost, DiskFull, StorageError
from raftcore.core.types import EntryKind, Index, NodeId, ShardId
from raftcore.host.machine import DirectoryMachine, StateMachine, VersionedMachine
from raftcore.storage.base import HostIdentity
from raftcore.storage.directory import replace_directory, sync_directory
from raftcore.storage.log_store import RocksLogStore

_FULL_DISK_TIMEOUT_S = 10.0
_FULL_DISK_PAUSE_S = 0.2


def state_directory(parent: Path, shard: ShardId, node: NodeId) -> Path:
    """Return the directory in which a replica should store its state.

    The name includes the replica ID. A host that is removed and added again gets a new ID, and must never
    reuse its previous state.

    Args:
        parent: The parent directory of all states of the host.
        shard: The shard of the replica.
        node: The ID of the replica.

    Returns:
        The path ``parent/state-<shard>-<node>``. The directory is not created.
    """
    return parent / f"state-{shard}-{node}"


def check_state(
    machine: StateMachine, log: RocksLogStore, identity: HostIdentity | None, shard: ShardId, node: NodeId
) -> None:
    """Verify that a replica's state directory is present, or that the replica may start without one.

    ``identity`` is None if the host belongs to no cluster yet, in which case no existing state is its own.

    Raises:
        DataLost: If the log has been compacted and there is no state at all, which suggests an unmounted
            disk.
        StorageError: If the state is missing and the state of another host is present instead.
        UnsupportedFormat: If the log has commands that are too old for a `VersionedMachine`.
    """
    if isinstance(machine, VersionedMachine):
        command = _read_oldest_command(log, shard, node)
        if command:
            machine.check_oldest_command(command)
    if not isinstance(machine, DirectoryMachine):
        return

    others, has_state = _states(machine, shard, node)
    first_index, last_index = log.bounds(shard, node)
    log_start = Index(0) if identity is None else dict(identity.log_starts).get(shard, Index(0))
    # A replica without entries is new. Its host may have crashed before it created the state.
    if has_state or (identity is not None and last_index <= log_start):
        return

    # The state is missing. That is an error only if there is evidence of a missing or a wrong disk.
    own = "no replica" if identity is None else f"replica {node} of {identity.name}"
    parent = machine.directory.parent.absolute()
    log_directory = log.path.absolute()
    if not others:
        # The state of another shard shows that the disk is mounted, so this one is lost and can be restored.
        is_compacted = first_index > log_start + 1
        if is_compacted and not any(parent.glob("state-*")):
            raise DataLost(
                f"the state of {own} is missing from {parent}, and its log in {log_directory} starts at "
                f"entry {first_index}. Check that the state's disk is mounted"
            )
        return

    raise StorageError(
        f"log and state do not match: {log_directory} contains the log of {own}, "
        f"but {parent} contains the state "
        f"of another replica ({others[0].name}). Nothing was changed. Check whether the directories of two "
        "peers are mixed up, and start each peer with its own log and state. If one of them is lost and "
        "the other peers have a quorum, run `z4 reset` and restart"
    )


def _read_oldest_command(log: RocksLogStore, shard: ShardId, node: NodeId) -> bytes:
    """Return the first command in a replica's log, or empty bytes if there is none or it is damaged."""
    first_index, last_index = log.bounds(shard, node)
    with suppress(Corrupt, DataLost):
        for index in range(first_index, last_index + 1):
            for entry in log.entries(shard, node, Index(index), Index(index + 1), 0) or ():
                if entry.kind == EntryKind.COMMANDS:
                    return bytes(decode_group(entry.data)[0])
    return b""


def open_state(machine: StateMachine, min_applied: Index, scratch: Path) -> Index:
    """Open a state machine and return its applied index. This blocks the calling thread.

    If RocksDB's MANIFEST file is truncated, RocksDB opens an older version of the store and deletes the newer
    files. This function therefore hard-links the files first, and restores them if the opened state is too
    old to catch up from the log.

    Args:
        machine: The closed state machine.
        min_applied: The index that the state must have reached, because the log has been compacted up to it.
            It is 0 if the log can replay all entries.
        scratch: A directory on the file system of the state.

    Returns:
        The index of the last entry that the state has applied.

    Raises:
        Corrupt: If the state is damaged. The machine is closed and its files are unchanged.
        DataLost: If a file is missing or the state is older than ``min_applied``. The machine is closed and
            its files are unchanged.
    """
    links = scratch / "opening"
    shutil.rmtree(links, ignore_errors=True)

    # The links are needed only if the log cannot rebuild the state.
    directory = machine.directory if min_applied and isinstance(machine, DirectoryMachine) else None
    try:
        if directory is not None:
            shutil.copytree(directory, links, copy_function=os.link)
    except OSError:
        # A peer must be able to start on a full disk.
        directory = None

    try:
        applied = _open_when_disk_has_space(machine)
        if applied < min_applied:
            raise DataLost(
                f"the state has applied index {applied}, but the log starts after entry {min_applied}"
            )
    except Corrupt, DataLost:
        machine.close()
        if directory is not None:
            replace_directory(links, directory)
        raise
    finally:
        shutil.rmtree(links, ignore_errors=True)
    return applied


def _open_when_disk_has_space(machine: StateMachine) -> Index:
    """Return the result of ``machine.open``, which is retried for a limited time while the disk is full.

    RocksDB starts a pending compaction as soon as it opens a store, so the state of another shard may have
    just filled the disk. Such a compaction fails, and deletes its output a second later.
    """
    deadline_s = time.monotonic() + _FULL_DISK_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(DiskFull):
            return machine.open()
        time.sleep(_FULL_DISK_PAUSE_S)
    return machine.open()


def remove_old_states(machine: StateMachine, shard: ShardId, node: NodeId) -> None:
    """Durably delete the state machine directories of a shard's former replicas.

    This blocks the calling thread. Call it only after verifying that the current replica's data matches its
    log.
    """
    others, _ = _states(machine, shard, node)
    for old_state in others:
        shutil.rmtree(old_state, ignore_errors=True)
    if others:
        sync_directory(others[0].parent)


def _states(machine: StateMachine, shard: ShardId, node: NodeId) -> tuple[list[Path], bool]:
    """Return the state machine directories that a shard has on this host.

    Return the directories of other replicas, and a flag that is True if this replica's directory exists.

    If the application does not use `state_directory`, the result is ``([], True)``.
    """
    own = f"state-{shard}-{node}"
    if not isinstance(machine, DirectoryMachine) or machine.directory.name != own:
        return [], True

    found = sorted(machine.directory.parent.glob(f"state-{shard}-*"))
    # A directory that is being replaced, such as "state-1-2.former", belongs to the same replica.
    others = [path for path in found if path.name.partition(".")[0] != own]
    has_own = len(others) < len(found)
    return others, has_own
