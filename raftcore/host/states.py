"""Where replicas keep their states, and whether a log and the states beside it are those of one host.

The log lies elsewhere, often on a disk of its own: the wrong one may be mounted, or none. So what other
replicas left is removed only once it is known that log and state belong together.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from raftcore.core.errors import Corrupt, DataLost, StorageError
from raftcore.core.types import Index, NodeId, ShardId
from raftcore.host.machine import DirectoryMachine, StateMachine
from raftcore.storage.base import HostIdentity
from raftcore.storage.directory import replace_directory, sync_directory
from raftcore.storage.log_store import RocksLogStore


def state_directory(place: Path, shard: ShardId, node: NodeId) -> Path:
    """Where the state of a replica lies below ``place``.

    A replica that was removed and is added again is another one: it must never find what it was.
    """
    return place / f"state-{shard}-{node}"


def check_state(
    machine: StateMachine, log: RocksLogStore, identity: HostIdentity | None, shard: ShardId, node: NodeId
) -> None:
    """Refuse to begin with an empty state where there must be one, or beside those of other hosts.

    ``identity``: of the host; None while it belongs to no cluster, so that no state can be its own.

    :raises DataLost: the state is not there. :raises StorageError: there are those of other hosts.
    """
    if not isinstance(machine, DirectoryMachine):
        return
    others, has_state = _states(machine, shard, node)
    first_index, last_index = log.bounds(shard, node)
    begun = Index(0) if identity is None else dict(identity.begun).get(shard, Index(0))
    # A replica without entries is new: its host may have died before there was a state.
    if has_state or (identity is not None and last_index <= begun):
        return
    own = "no replica" if identity is None else f"replica {node} of {identity.name}"
    place, log_place = machine.directory.parent.absolute(), log.path.absolute()
    if not others:
        # The state of another shard shows that the disk is mounted, so this one is lost and can be restored.
        if first_index > begun + 1 and not any(place.glob("state-*")):
            raise DataLost(
                f"{place} holds no state of {own}, and its log, in {log_place}, begins at entry "
                f"{first_index}: the disk of the state may not be mounted"
            )
        return
    raise StorageError(
        f"{log_place} holds the log of {own}, and {place} the state of another one, {others[0].name}: are "
        "directories of two hosts mixed up? Nothing was changed: start each with its own log and state. If "
        "one of these is lost, and the other hosts have a majority, move both away, and start again"
    )


def open_state(machine: StateMachine, min_applied: Index, scratch: Path) -> Index:
    """Open a state and return its applied index. Blocks the calling thread.

    If its MANIFEST is truncated, RocksDB opens an older version of a store and deletes the newer files. Hard
    links preserve these files until it is known that the log can replay what the state lacks.

    Args:
        machine: The closed state machine.
        min_applied: The last entry that the log cannot replay, or 0 if it can replay all entries.
        scratch: A directory on the file system of the state.

    Raises:
        Corrupt: If the state is damaged. The machine is closed and its files are unchanged.
        DataLost: Likewise, if a file is missing or the state is older than ``min_applied``.
    """
    links = scratch / "opening"
    shutil.rmtree(links, ignore_errors=True)
    directory = machine.directory if min_applied and isinstance(machine, DirectoryMachine) else None
    try:
        if directory is not None:
            shutil.copytree(directory, links, copy_function=os.link)
    except OSError:
        # A peer must be able to start on a full disk.
        directory = None
    try:
        applied = machine.open()
        if applied < min_applied:
            raise DataLost(f"the state has applied {applied}, but the log starts after entry {min_applied}")
    except (Corrupt, DataLost):
        machine.close()
        if directory is not None:
            replace_directory(links, directory)
        raise
    finally:
        shutil.rmtree(links, ignore_errors=True)
    return applied


def remove_former_states(machine: StateMachine, shard: ShardId, node: NodeId) -> None:
    """Remove what former replicas of a shard left, durably: this one's state fits its log. For a thread."""
    others, _ = _states(machine, shard, node)
    for former in others:
        shutil.rmtree(former, ignore_errors=True)
    if others:
        sync_directory(others[0].parent)


def _states(machine: StateMachine, shard: ShardId, node: NodeId) -> tuple[list[Path], bool]:
    """What lies beside a machine's state of that of other replicas, and whether it has one itself.

    Where an application names directories otherwise, nothing is known of others, nor missed.
    """
    own = f"state-{shard}-{node}"
    if not isinstance(machine, DirectoryMachine) or machine.directory.name != own:
        return [], True
    found = sorted(machine.directory.parent.glob(f"state-{shard}-*"))
    # Beside a state there may be what it replaces: "state-1-2.former".
    others = [path for path in found if path.name.partition(".")[0] != own]
    return others, len(others) < len(found)
