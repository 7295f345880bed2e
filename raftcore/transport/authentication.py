"""Mutual authentication of hosts by a shared secret, which is never sent.

Every request carries proofs that the caller knows the secret. Before a host sends its first request on a new
connection, it calls ``Authenticate``, and the other end returns its own proofs. A proof is an HMAC of the
sender's role and the connection's ``tls-unique`` channel binding (RFC 5929), so it is worthless on any other
TLS connection and cannot be relayed. Without TLS there is no binding, and an eavesdropper can replay a proof.

A host sends one proof for each of its secrets. Two hosts therefore accept each other as long as they share
one secret, which allows rotation without downtime.
"""

import asyncio
import hmac
import json
import ssl
import time
from collections.abc import Callable, Collection
from typing import Final
from weakref import WeakKeyDictionary

import structlog
from grpc import StatusCode

from h2rpc.connection import ConnectionLimits, Http2Connection
from h2rpc.engine import Headers
from h2rpc.grpc_client import Channel, Tls
from h2rpc.grpc_direct import UnaryCall
from h2rpc.grpc_messages import CallEnded, Metadata
from h2rpc.sockets import address_text

AUTHENTICATE_PATH: Final = "/raftcore.Peer/Authenticate"

_PROOFS: Final = "raftcore-proofs"
_CALLER: Final = b"raftcore caller\0"
_LISTENER: Final = b"raftcore listener\0"
_MAX_NAME_BYTES: Final = 1024
_LOG_INTERVAL_S: Final = 10.0

log = structlog.get_logger()


SecretSource = Callable[[], Collection[str]]
"""A function that returns the current secrets. Empty strings are ignored."""


class PeerAuthenticator:
    """The authenticator of one host's incoming and outgoing connections to other hosts.

    Args:
        name: The name of this host.
        secrets: Returns the shared secrets that are currently valid. If there are none, every host is
            accepted.
    """

    def __init__(self, name: str, secrets: SecretSource) -> None:
        self._name = name
        self._read_secrets = secrets
        self.certificates: dict[str, bytes] = {}
        """The TLS certificate (PEM) with which each host last authenticated, by host name."""
        self._proven: WeakKeyDictionary[Http2Connection, frozenset[str]] = WeakKeyDictionary()
        """For each accepted connection, the shared secrets that the remote host has proven that it knows."""
        self._rejected_count = 0
        self._next_log_s = 0.0

    @property
    def secrets(self) -> list[str]:
        """The secrets that are valid now."""
        return [secret for secret in self._read_secrets() if secret]

    def check_request(self, connection: Http2Connection, headers: Headers) -> CallEnded | None:
        """Authenticate an incoming request.

        Args:
            connection: The connection on which the request arrived.
            headers: The headers of the request, which carry the caller's proofs.

        Returns:
            None if the request is authenticated, or the UNAUTHENTICATED status with which to reject it.
        """
        fields = dict(headers)
        proofs = fields.get(_PROOFS.encode(), b"")
        if self._accept(connection, _CALLER, proofs):
            return None

        self._log_rejection(connection, fields.get(b":path", b""))
        return CallEnded(
            StatusCode.UNAUTHENTICATED,
            "peer authentication failed: the caller's cluster secret does not match",
        )

    def serve(self, connection: Http2Connection, number: int, headers: Headers, ended: bool) -> UnaryCall:
        """Handle an ``Authenticate`` call, in which another host asks this host to authenticate itself.

        The response proves knowledge of only those shared secrets that the caller has also proven to know.

        Args:
            connection: The connection on which the request arrived.
            number: The HTTP/2 stream ID of the request.
            headers: The headers of the request.
            ended: Whether the caller has already closed its side of the stream.

        Returns:
            The call object, which responds once it has received the caller's name.
        """

        def respond(name: bytes, call: UnaryCall) -> None:
            self._record_certificate(connection, name.decode(errors="replace"))
            shared_secrets = self._proven.get(connection, ())
            proofs = _proofs(connection, _LISTENER, shared_secrets)
            response = {"name": self._name, "proofs": proofs}
            call.respond(json.dumps(response).encode())

        return UnaryCall(connection, number, headers, ended, begin=respond, max_message_bytes=_MAX_NAME_BYTES)

    def credentials(self, connection: Http2Connection) -> Metadata:
        """Build the metadata that authenticates an outgoing request.

        Args:
            connection: The connection on which the request will be sent. With TLS, the proofs are valid only
                there.

        Returns:
            One header with a proof for each secret, or no headers if there are no secrets.

        Raises:
            ConnectionError: If the TLS connection has no channel binding.
        """
        secrets = self.secrets
        if not secrets:
            return ()
        proofs = _proofs(connection, _CALLER, secrets)
        return ((_PROOFS, proofs),)

    async def check_listener(self, channel: Channel, connection: Http2Connection) -> None:
        """Authenticate the other end of a new outgoing connection.

        Args:
            channel: The channel that opened the connection.
            connection: The new connection, on which no request has been sent yet.

        Raises:
            PermissionError: If the other end did not prove that it knows a secret.
            ConnectionError: If the connection was lost.
        """
        name = ""
        proofs = b""
        if self.secrets:
            call = channel.open_call(connection, AUTHENTICATE_PATH)
            try:
                call.write(self._name.encode(), last=True)
                response = json.loads(await call.read() or b"")
                name, proofs = str(response["name"]), str(response["proofs"]).encode()
            except CallEnded as ended:
                # Any other status is treated like a response without proofs.
                if ended.code is StatusCode.UNAVAILABLE:
                    raise ConnectionError("the peer closed the connection; check the TLS settings") from None
            except ValueError, KeyError, TypeError, RecursionError:
                pass  # A malformed response is treated like a response without proofs.

        if not self._accept(connection, _LISTENER, proofs):
            raise PermissionError(
                "peer authentication failed: the cluster secrets of the two peers do not match"
            )
        self._record_certificate(connection, name)

    def close_revoked(self) -> None:
        """Close each connection that was not authenticated with a secret that is still valid."""
        secrets = self.secrets
        for connection, proven in list(self._proven.items()):
            if secrets and proven.isdisjoint(secrets):
                del self._proven[connection]
                if not connection.transport.is_closing():
                    connection.transport.abort()

    def _accept(self, connection: Http2Connection, role: bytes, proofs: bytes) -> bool:
        """Check the other end's ``proofs``, and record which secrets it knows.

        Returns:
            True if it knows a valid secret, or if this host has no secrets.
        """
        secrets = self.secrets
        received = proofs.split(b",")

        proven = set()
        for secret in secrets:
            expected = _proofs(connection, role, (secret,)).encode()
            if any(hmac.compare_digest(expected, proof) for proof in received):
                proven.add(secret)

        if secrets and not proven:
            return False
        self._proven[connection] = frozenset(proven)
        return True

    def _record_certificate(self, connection: Http2Connection, name: str) -> None:
        tls: ssl.SSLObject | None = connection.transport.get_extra_info("ssl_object")
        certificate = None if tls is None else tls.getpeercert(binary_form=True)

        # The name is trusted only if the other end has proven that it knows a secret.
        if certificate and self._proven.get(connection):
            self.certificates[name] = ssl.DER_cert_to_PEM_cert(certificate).encode()

    def _log_rejection(self, connection: Http2Connection, path: bytes) -> None:
        """Log a failed authentication. The log is rate-limited, so that a remote client cannot flood it."""
        self._rejected_count += 1
        now_s = time.monotonic()
        if now_s < self._next_log_s:
            return

        address = connection.transport.get_extra_info("peername")
        # The address of an IPv6 socket has two more fields.
        host_and_port = address and address[:2]
        log.warning(
            "peer_authentication_failed",
            address=address_text(host_and_port),
            method=path[:100].decode(errors="replace"),
            count=self._rejected_count,
        )

        self._rejected_count = 0
        self._next_log_s = now_s + _LOG_INTERVAL_S


class AuthenticatedChannel(Channel):
    """A channel that sends requests only to an authenticated host, and authenticates each request."""

    def __init__(
        self,
        address: str,
        tls: Tls | None,
        limits: ConnectionLimits,
        max_message_bytes: int,
        authenticator: PeerAuthenticator,
    ) -> None:
        super().__init__(address, tls, limits, max_message_bytes)
        self._authenticator = authenticator

    async def _connect(self) -> Http2Connection:
        connection = await super()._connect()
        try:
            await self._authenticator.check_listener(self, connection)
        except OSError, asyncio.CancelledError:
            connection.transport.close()
            raise
        return connection

    def _credentials(self, connection: Http2Connection) -> Metadata:
        return self._authenticator.credentials(connection)


def _proofs(connection: Http2Connection, role: bytes, secrets: Collection[str]) -> str:
    """Return the proofs that ``role`` knows ``secrets`` on this connection, in hex and joined by commas."""
    tls: ssl.SSLObject | None = connection.transport.get_extra_info("ssl_object")
    # In TLS 1.3 this is the client's Finished message too, which covers the whole handshake.
    binding = b"" if tls is None else tls.get_channel_binding("tls-unique")
    if binding is None:
        raise ConnectionError("the TLS connection has no channel binding")

    message = role + binding
    return ",".join(hmac.digest(secret.encode(), message, "sha256").hex() for secret in secrets)
