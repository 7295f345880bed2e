"""``z4 dev``: runs one peer for development in this process, without any configuration."""

import os
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple, replace
from pathlib import Path
from typing import Final

from raftcore import StorageError
from z4sql.cli.dev.local_cluster import PeerPorts, default_ports, find_busy_ports, free_ports, reserve_ports
from z4sql.client import Client, Z4Error
from z4sql.server import main
from z4sql.server.cluster.peer_state import count_unfinished_tasks
from z4sql.server.config import load_single_peer

_POLL_S: Final = 0.02


def run(data_dir: Path | None, port: int | None, sql_port: int | None) -> int:
    """Run a peer until a signal stops it, and return the exit code.

    ``Z4_*`` variables are ignored, because they probably describe another cluster. If `port` or `sql_port`
    is given and in use, the command fails instead of choosing another port. Without `data_dir`, the peer
    starts empty in a temporary directory, which is deleted at the end unless that could lose tasks.
    """
    try:
        ports = _choose_ports(port, sql_port)
        directory = data_dir or Path(tempfile.mkdtemp(prefix="z4-dev-"))
        directory.mkdir(parents=True, exist_ok=True)

        log = directory / "log"
        with _redirect_stderr(log):
            code = _serve(directory, ports, is_temporary=data_dir is None)
    except OSError as problem:
        print(f"z4 dev: {problem}", file=sys.stderr)
        return 1

    if code:
        # The peer's error went to the log, so repeat it on the terminal with this command's name.
        lines = log.read_text(errors="replace").splitlines()
        errors = [line for line in lines if line.startswith("z4 ")]
        print(errors[-1].replace("z4 server", "z4 dev", 1), file=sys.stderr)

    if data_dir is None:
        reason = _find_reason_to_keep(directory, has_failed=bool(code))
        if reason:
            _print_continuation(reason, directory, port, sql_port)
        else:
            shutil.rmtree(directory)
    return code


def _find_reason_to_keep(directory: Path, *, has_failed: bool) -> str:
    """Return why deleting the directory of the stopped peer could lose tasks, or an empty string."""
    if has_failed:
        # The stored state may lack the latest tasks, which only the Raft log then has.
        return "The peer failed"

    try:
        count = count_unfinished_tasks(directory / "db")
    except StorageError as problem:
        return f"The tasks cannot be counted ({problem})"

    if not count:
        return ""
    return "1 task is unfinished" if count == 1 else f"{count} tasks are unfinished"


def _print_continuation(reason: str, directory: Path, port: int | None, sql_port: int | None) -> None:
    words = ["z4", "dev", "--data-dir", str(directory)]
    if port:
        words += ["--port", str(port)]
    if sql_port:
        words += ["--sql-port", str(sql_port)]

    # The peer may have stopped because its terminal was closed.
    with suppress(OSError):
        print(
            f"\n{reason}, so the data was kept. To continue, run:\n\n  {shlex.join(words)}", file=sys.stderr
        )


def _serve(directory: Path, ports: PeerPorts, *, is_temporary: bool) -> int:
    data = f"{directory} (deleted on exit, unless tasks are unfinished)" if is_temporary else directory
    banner = (
        "z4 is ready. Press Ctrl-C to stop it.\n\n"
        f"  Console   http://127.0.0.1:{ports.service}/\n"
        f"  Endpoint  export Z4_ENDPOINT=127.0.0.1:{ports.service}\n"
        f"  Data      {data}\n"
        f"  Log       {directory / 'log'}\n"
        f"  SQL       mysql -h 127.0.0.1 -P {ports.sql} -u root z4 --auto-vertical-output"
    )
    threading.Thread(target=_print_when_ready, args=(ports, banner), daemon=True).start()

    settings = load_single_peer(directory, astuple(ports), {"Z4_DISK_RESERVE": "32MB"})
    return main.run(settings, formation_wait_s=0)


def _choose_ports(port: int | None, sql_port: int | None) -> PeerPorts:
    """Return the requested ports, and for the others the defaults, or free ports if those are in use.

    Raises:
        OSError: A requested port is in use.
    """
    (usual,) = default_ports(1)
    if port:
        # This is probably a second peer, which must leave the default ports to the first one.
        (unused,) = free_ports(1)
        usual = replace(usual, peer=unused.peer, metrics=unused.metrics)
    wanted = replace(usual, service=port or usual.service, sql=sql_port or usual.sql)

    requested = {port, sql_port}
    if port and port == sql_port:
        raise OSError("--port and --sql-port must differ")
    if busy := requested.intersection(find_busy_ports([wanted])):
        raise OSError(f"port {busy.pop()} is in use; choose another one")

    # A requested port counts as taken, because it may equal the default of another kind of port.
    taken = requested.union(reserve_ports([wanted]))
    (spare,) = free_ports(1)
    pairs = zip(astuple(wanted), astuple(spare), strict=True)
    numbers = [spare_number if number in taken else number for number, spare_number in pairs]

    # That step also replaced the requested ports themselves, so restore them.
    chosen = PeerPorts(*numbers)
    return replace(chosen, service=port or chosen.service, sql=sql_port or chosen.sql)


def _print_when_ready(ports: PeerPorts, banner: str) -> None:
    with Client(f"127.0.0.1:{ports.service}", rpc_timeout=5 * _POLL_S, token="", tls=False) as client:
        while True:
            with suppress(Z4Error):
                if client.cluster_info().leader_id:
                    break
            time.sleep(_POLL_S)
    print(banner, flush=True)


@contextmanager
def _redirect_stderr(log: Path) -> Iterator[None]:
    """Redirect the standard error of this process and its SQL child process to the file `log`."""
    with log.open("ab") as file, os.fdopen(os.dup(2), "wb") as original:
        os.dup2(file.fileno(), 2)
        try:
            yield
        finally:
            sys.stderr.flush()
            os.dup2(original.fileno(), 2)
