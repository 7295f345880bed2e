"""Serves one client connection: the login, and then each command in turn in a cancelable task."""

import asyncio
import contextlib
import itertools
import socket
import time
import traceback
from enum import Enum, auto
from typing import Final

import structlog

from z4sql.mysql.errors import Interrupted, SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.statements.frontend import Front
from z4sql.mysql.statements.process_list import ConnectionInfo
from z4sql.mysql.statements.session import OWN_ATTRIBUTES, SSL_CIPHER, SSL_VERSION
from z4sql.mysql.wire.commands import Commands
from z4sql.mysql.wire.connections import ConnectionRegistry
from z4sql.mysql.wire.login import (
    Accounts,
    LoginRequest,
    authenticate,
    open_stream,
    read_change_user,
    read_login,
)
from z4sql.mysql.wire.packets import Commands as Command
from z4sql.mysql.wire.packets import error_packet, frame
from z4sql.mysql.wire.stream import ClientLost, PacketStream, WireSettings

log = structlog.get_logger(__name__)

_IDLE: Final = "Sleep"
_MAX_DISCARDED_BYTES: Final = 16 << 20
_NO_REPLY: Final = frozenset(
    bytes((command.value,)) for command in (Command.COM_STMT_SEND_LONG_DATA, Command.COM_STMT_CLOSE)
)
"""The first bytes of the commands that have no response, even if they fail."""
_COMMAND_NAMES: Final = {
    Command.COM_QUERY.value: "Query",
    Command.COM_STMT_PREPARE.value: "Prepare",
    Command.COM_STMT_EXECUTE.value: "Execute",
    Command.COM_STMT_FETCH.value: "Fetch",
    Command.COM_INIT_DB.value: "Init DB",
    Command.COM_FIELD_LIST.value: "Field List",
    Command.COM_PING.value: "Ping",
    Command.COM_CHANGE_USER.value: "Change user",
}
_request_numbers = itertools.count(1)


class _StopReason(Enum):
    """The reason why a command was canceled or the connection must close."""

    NONE = auto()
    QUERY = auto()
    """KILL QUERY canceled the command. The connection stays open."""
    CONNECTION = auto()
    """KILL closes the connection."""
    SHUTDOWN = auto()
    """The grace period of the server's shutdown has expired."""
    GONE = auto()
    """The client has disconnected."""


def internal_error(error: BaseException, connection_id: int) -> SqlError:
    """Log an unexpected exception, and return the generic error to send to the client.

    The log entry has the exception's type and traceback but not its message, which may contain SQL text.
    """
    request = next(_request_numbers)
    log.error(
        "internal_error",
        request=request,
        connection_id=connection_id,
        error=type(error).__name__,
        frames=[
            f"{frame.filename}:{frame.lineno} {frame.name}"
            for frame in traceback.extract_tb(error.__traceback__)
        ],
    )
    return SqlError(f"internal error (request {request})")


class Connection:
    """One MySQL client connection, which `run` serves until the client or the server closes it."""

    def __init__(
        self,
        connection_id: int,
        accepted: socket.socket,
        host: str,
        port: int,
        *,
        front: Front,
        accounts: Accounts | None,
        settings: WireSettings,
        registry: ConnectionRegistry,
    ) -> None:
        self.connection_id = connection_id
        self._accepted = accepted
        self.host = host
        self._port = port
        self._front = front
        self._accounts = accounts
        self._authenticating: asyncio.Timeout | None = None
        self._settings = settings
        self._registry = registry
        self._nonce = b""
        self._server_attributes: dict[str, str] = {}
        self._stream: PacketStream | None = None
        self._commands: Commands | None = None
        self._running: asyncio.Task[None] | None = None
        self._stop_reason = _StopReason.NONE
        self._has_logged_in = False
        self._draining = False
        self._command = _IDLE
        self._since = time.monotonic()

    @property
    def user(self) -> str | None:
        """The name of the authenticated user, or None until the login is complete."""
        return self._commands.session.user if self._commands else None

    def describe(self) -> ConnectionInfo:
        """Return this connection's row for SHOW PROCESSLIST."""
        commands = self._commands
        session = commands.session if commands else None
        return ConnectionInfo(
            connection_id=self.connection_id,
            user=session.user if session else "unauthenticated user",
            host=f"{self.host}:{self._port}",
            database=session.database if session else None,
            command=self._command,
            time_s=time.monotonic() - self._since,
            info=commands.text if commands and self._command != _IDLE else None,
        )

    def kill(self, *, query_only: bool) -> None:
        """Cancel the running command, and also close the connection unless `query_only` is True.

        This implements KILL and KILL QUERY. KILL QUERY has no effect on an idle connection.

        Raises:
            Interrupted: If the caller is this connection's own running command.
        """
        if self._running is not None and self._running is asyncio.current_task():
            # Raise instead of canceling, or the KILL would report success before the cancellation arrived.
            if not query_only:
                self._stop_reason = _StopReason.CONNECTION
            raise Interrupted

        if self._running is not None:
            self._cancel(_StopReason.QUERY if query_only else _StopReason.CONNECTION)
        elif not query_only:
            self._stop_reason = _StopReason.CONNECTION
            self.abort()

    def begin_shutdown(self) -> None:
        """Close the connection for a server shutdown, now if it is idle or after the running command.

        An authenticated client is sent error 1053 first.
        """
        self._draining = True
        if self._running is not None:
            return

        if self._stream is not None and self._commands is not None:
            self._stream.send_final_packet(error_packet(mysql_error(ErrorCode.SERVER_SHUTDOWN)))
        else:
            self.abort()

    def end_command(self) -> None:
        """Cancel the running command because the shutdown grace period has expired."""
        self._cancel(_StopReason.SHUTDOWN)

    def abort(self) -> None:
        """Disconnect the client immediately, without sending an error."""
        if self._stream is not None:
            self._stream.abort()
        else:
            # Do not close the socket here. The event loop is still watching its file descriptor and would not
            # notice if the number were reused.
            with contextlib.suppress(OSError):
                self._accepted.shutdown(socket.SHUT_RDWR)

    def _cancel(self, reason: _StopReason) -> None:
        if self._running is None or self._stop_reason is _StopReason.GONE:
            return

        # A later KILL QUERY must not keep a killed connection open.
        if self._stop_reason is not _StopReason.CONNECTION:
            self._stop_reason = reason
        self._running.cancel()

    def _on_disconnect(self) -> None:
        self._stop_reason = _StopReason.GONE
        if self._authenticating is not None and not self._authenticating.expired():
            self._authenticating.reschedule(0)
        if self._running is not None:
            self._running.cancel()

    async def run(self) -> None:
        """Authenticate the client, serve its commands, and finally close the socket.

        This raises no exception unless it is canceled.
        """
        try:
            async with asyncio.timeout(self._settings.login_timeout_s):
                stream = await self._log_in()
            await self._serve(stream)
        except SqlError as rejection:
            await self._reject(rejection)
        except ClientLost, OSError:
            # The client disconnected, timed out or failed TLS (ssl.SSLError and TimeoutError are OSErrors).
            pass
        except Exception as error:
            await self._reject(internal_error(error, self.connection_id))
        finally:
            await self._close()

    async def _log_in(self) -> PacketStream:
        opened = await open_stream(self._accepted, self.connection_id, self._settings, self._on_disconnect)
        stream = opened.stream
        self._stream = stream
        self._nonce = opened.nonce

        login = read_login(opened.login_packet, encrypted=opened.cipher is not None)
        if opened.cipher is not None:
            cipher_name, tls_version = opened.cipher
            self._server_attributes[SSL_CIPHER] = cipher_name
            self._server_attributes[SSL_VERSION] = tls_version
        elif self._settings.requires_tls(self.host):
            raise mysql_error(ErrorCode.SECURE_TRANSPORT_REQUIRED)

        await self._authenticate(stream, login)
        self._has_logged_in = True
        opened.protocol.mark_logged_in()

        await self._start_session(stream, login)
        return stream

    async def _authenticate(
        self, stream: PacketStream, login: LoginRequest, *, request_again: bool = False
    ) -> None:
        # The timeout lets `_on_disconnect` interrupt an attempt that is waiting for the throttle.
        timeout_s = 0 if self._stop_reason is _StopReason.GONE else None
        try:
            async with asyncio.timeout(timeout_s) as self._authenticating:
                await authenticate(
                    stream,
                    self._accounts,
                    login,
                    host=self.host,
                    nonce=self._nonce,
                    request_again=request_again,
                )
        finally:
            self._authenticating = None

    async def _start_session(self, stream: PacketStream, login: LoginRequest) -> None:
        """Open the session of an authenticated client, and confirm the login.

        Raises:
            SqlError: If the user has too many connections (1226) or the database is unknown (1049).
        """
        name = login.user
        if self._accounts is not None:
            authenticated_count = sum(connection.user is not None for connection in self._registry)
            free_slots = self._settings.max_connections - authenticated_count
            self._accounts.require_slot(name, self._registry.count_for_user(name), free_slots)

        # A client must not be able to forge the attributes that the server sets.
        client_attributes = {
            key: value for key, value in login.attributes.items() if not key.startswith(OWN_ATTRIBUTES)
        }
        attributes = client_attributes | self._server_attributes
        session = self._front.open_session(self.connection_id, name, self.host, login.database, attributes)

        self._commands = Commands(session, stream, self._front, login, self._settings.max_prepared_statements)
        self._commands.replies.ok()
        await stream.flush()

    async def _serve(self, stream: PacketStream) -> None:
        """Read and execute commands until the client quits or the connection must close."""
        while self._stop_reason is _StopReason.NONE and self._commands is not None:
            stream.sequence = 0
            session = self._commands.session
            stream.write_timeout_s = session.write_timeout_s
            try:
                payload = await stream.read(session.max_allowed_packet, session.wait_timeout_s)
            except TimeoutError:
                stream.sequence = 0
                raise mysql_error(ErrorCode.CLIENT_INTERACTION_TIMEOUT) from None

            command = payload[0] if payload else None
            if command == Command.COM_QUIT:
                return

            self._record_command(_COMMAND_NAMES.get(command or 0, "Processing"))
            if command == Command.COM_CHANGE_USER:
                await self._change_user(stream, payload[1:])
            else:
                await self._execute_command(stream, self._commands, payload)
            self._record_command(_IDLE)

            if self._draining:
                stream.send_final_packet(error_packet(mysql_error(ErrorCode.SERVER_SHUTDOWN)))
                return

    def _record_command(self, command: str) -> None:
        self._command = command
        self._since = time.monotonic()

    async def _execute_command(self, stream: PacketStream, commands: Commands, payload: bytes) -> None:
        """Run a command in a separate task, so that it can be canceled, and send its response."""
        task = asyncio.create_task(commands.run(payload))
        self._running = task
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            # The connection's own task was canceled, which `asyncio.wait` does not pass to the command.
            task.cancel()
            await asyncio.wait((task,))
            raise
        finally:
            self._running = None

        error = self._get_command_error(task)
        if error is not None:
            if error.is_permission_denial and self._accounts is not None:
                self._accounts.record_denial(commands.session.user, self.host, self._command)
            if payload[:1] not in _NO_REPLY:
                commands.replies.error(error)

        if self._stop_reason in (_StopReason.CONNECTION, _StopReason.SHUTDOWN):
            # Limit the flush, so that a client that is not reading cannot delay a KILL or a shutdown.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._settings.linger_s):
                    await stream.flush()
            return

        # KILL QUERY affects only one command.
        if self._stop_reason is _StopReason.QUERY:
            self._stop_reason = _StopReason.NONE
        await stream.flush()

    def _get_command_error(self, task: asyncio.Task[None]) -> SqlError | None:
        """Return the error to send to the client for a finished command, or None if it succeeded.

        Raises:
            ClientLost: If the client has disconnected.
        """
        if self._stop_reason is _StopReason.GONE:
            if not task.cancelled():
                task.exception()  # Retrieve the exception, so that asyncio does not log it as unhandled.
            raise ClientLost

        if task.cancelled():
            if self._stop_reason is _StopReason.SHUTDOWN:
                return mysql_error(ErrorCode.SERVER_SHUTDOWN)
            return Interrupted()

        match task.exception():
            case None:
                return None
            case SqlError() as error:
                return error
            case ClientLost() as lost:
                raise lost
            case unexpected:
                return internal_error(unexpected, self.connection_id)

    async def _change_user(self, stream: PacketStream, body: bytes) -> None:
        """Handle COM_CHANGE_USER by authenticating again and starting a new session.

        Raises:
            SqlError: If the login fails. The connection is then closed (see COM_CHANGE_USER in the MySQL
                manual).
        """
        if self._commands is None:
            return

        request = read_change_user(body, self._commands.capabilities, self._commands.codec)
        async with asyncio.timeout(self._settings.login_timeout_s):
            await self._authenticate(stream, request, request_again=True)

        await self._end_session()
        await self._start_session(stream, request)

    async def _end_session(self) -> None:
        commands = self._commands
        if commands is None:
            return

        self._commands = None
        try:
            await commands.close()
        except Exception as error:
            internal_error(error, self.connection_id)
        finally:
            self._front.close_session(commands.session)

    async def _reject(self, error: SqlError) -> None:
        """Send `error` to the client, close the session, and wait briefly so that the error is delivered."""
        stream = self._stream
        with contextlib.suppress(ClientLost, OSError):
            async with asyncio.timeout(self._settings.linger_s):
                if stream is None:
                    await _reject_raw(self._accepted, error)
                else:
                    stream.put(error_packet(error))
                    await stream.flush()

        await self._end_session()
        if stream is not None:
            await stream.linger(self._settings.linger_s)

    async def _close(self) -> None:
        if self._stream is None:
            self._accepted.close()
        elif self._has_logged_in:
            self._stream.close()
        else:
            # Closing TLS would wait for the client, while the connection no longer counts against a limit.
            self._stream.abort()
        await self._end_session()


async def _reject_raw(accepted: socket.socket, error: SqlError) -> None:
    """Send `error` in response to the client's first packet, before the connection has a stream."""
    # The greeting had the sequence number 0, and the client's packet had 1.
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(accepted, frame(error_packet(error), 2).data)
    accepted.shutdown(socket.SHUT_WR)

    # Closing a socket with unread data resets the connection, which could destroy the error.
    discarded_bytes = 0
    while discarded_bytes < _MAX_DISCARDED_BYTES:
        piece = await loop.sock_recv(accepted, 1 << 16)
        if not piece:
            break
        discarded_bytes += len(piece)
