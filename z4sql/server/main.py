"""The entry point of the peer process: logging, signals, the event loop and the exit code."""

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from ssl import SSLError
from typing import Any

import structlog
import uvloop

from h2rpc.sockets import raise_open_file_limit
from raftcore import FORMATION_WAIT_S, HostClocks, JobGuard, StorageError
from z4sql.access.users import AccessFileError
from z4sql.runtime.logging import configure_logging, set_log_level
from z4sql.runtime.tuning import tune_memory
from z4sql.server.backup.restore import describe_remedy
from z4sql.server.config import ConfigError, Settings, unknown_variables
from z4sql.server.peer import Peer, UnusableSettingError
from z4sql.server.rpc.errors import CallError

_log = structlog.get_logger()


def run(
    settings: Settings,
    *,
    read_settings: Callable[[], Settings] | None = None,
    clocks: HostClocks | None = None,
    formation_wait_s: float = FORMATION_WAIT_S,
) -> int:
    """Run a peer until it receives SIGTERM, SIGINT or SIGQUIT, or until a fatal error occurs.

    Args:
        settings: The peer's configuration.
        read_settings: Loads the settings again on SIGHUP and may raise `ConfigError`. Only the log level is
            taken from the result. If it is None, SIGHUP stops the peer.
        clocks: See `Peer`. The default is the system's clocks.
        formation_wait_s: See `Peer`.

    Returns:
        The exit code: 0 after a clean shutdown, and 1 after an error, which is printed to stderr.
    """
    configure_logging(debug=settings.debug_logging_enabled)
    for variable in unknown_variables(os.environ):
        _log.warning("unknown_environment_variable", variable=variable)

    tune_memory(middle_generation_threshold=3)
    raise_open_file_limit()

    try:
        return uvloop.run(_serve(settings, read_settings, clocks or HostClocks(), formation_wait_s))
    except (UnusableSettingError, StorageError, AccessFileError, OSError) as problem:
        print(f"z4 server: {problem}{describe_remedy(problem)}", file=sys.stderr)
        return 1


async def _serve(
    settings: Settings,
    read_settings: Callable[[], Settings] | None,
    clocks: HostClocks,
    formation_wait_s: float,
) -> int:
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(partial(_on_fault, JobGuard("event loop", CallError, OSError)))

    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        loop.add_signal_handler(number, stopping.set)

    peer = Peer(settings, clocks, formation_wait_s=formation_wait_s)
    on_terminal = sys.stderr.isatty()

    def on_sighup() -> None:
        if read_settings is None or (on_terminal and not sys.stderr.isatty()):
            # The terminal was closed, so the signal is a real hangup and not a request to reload.
            stopping.set()
            return

        try:
            set_log_level(debug=read_settings().debug_logging_enabled)
        except ConfigError as problem:
            _log.error("settings_reload_failed", reason=str(problem))
        peer.reload_credentials()

    loop.add_signal_handler(signal.SIGHUP, on_sighup)
    try:
        await peer.start()
        peer.host.fatal.add_done_callback(lambda _: stopping.set())
        await stopping.wait()
    finally:
        await peer.stop()

    if not peer.host.fatal.done():
        return 0
    problem = peer.host.fatal.exception()
    print(f"z4 server: {problem}{describe_remedy(problem)}", file=sys.stderr)
    return 1


def _on_fault(guard: JobGuard, loop: asyncio.AbstractEventLoop, fault: dict[str, Any]) -> None:
    """Log an unhandled exception, unless it comes from a TLS handshake that was already abandoned."""
    is_unretrieved = "never retrieved" in fault.get("message", "")
    is_tls_error = isinstance(fault.get("exception"), SSLError)
    if not (is_unretrieved and is_tls_error):
        guard.on_loop_error(loop, fault)
