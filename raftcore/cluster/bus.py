"""Routes commands and queries from any host of the cluster to any shard.

A command goes to the shard's leader, on whichever host that is. A query goes to the local replica if there is
one. Requests and responses are opaque bytes that only the shard's state machine interprets.
"""

import asyncio
import struct
from collections.abc import Collection, Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import Final, Protocol, runtime_checkable

from raftcore import (
    Host,
    NotAccepted,
    OutcomeUnknown,
    PayloadTooLarge,
    PeerRejected,
    RaftError,
    ReadFailed,
    ShardId,
    Unreachable,
)

_METHOD: Final = "bus"
_HEAD: Final = struct.Struct("<BQd")
"""The request header: the kind of request, the shard ID, and the caller's timeout in seconds."""
_PAUSE_S: Final = 0.05


@runtime_checkable
class QueriedMachine(Protocol):
    """A `StateMachine` that also supports read-only queries."""

    def query(self, data: bytes) -> bytes:
        """Execute the query ``data`` on the current state and return the result, without modifying the
        state.
        """
        ...


class ServedShard(Protocol):
    """A handler that validates a shard's commands and queries before they reach its state machine."""

    async def propose(self, command: bytes, timeout_s: float) -> bytes:
        """Validate and replicate ``command`` within ``timeout_s`` seconds, and return its result.

        Raises:
            NotAccepted: If this host cannot accept the command. The bus retries it at the leader.
            RaftError: If the command is invalid. The bus does not retry it.
        """
        ...

    async def query(self, query: bytes, timeout_s: float, *, linearizable: bool) -> bytes:
        """Validate and execute ``query``, and return its result. Raise the same errors as `propose`."""
        ...


class CommandRejected(NotAccepted):
    """The error for a request that the shard has rejected permanently. A retry will not succeed."""


class _RequestKind(IntEnum):
    COMMAND = 0
    QUERY = 1
    STALE_QUERY = 2


class _Outcome(IntEnum):
    DONE = 0
    REDIRECT = 1
    """The host did not execute the request. The payload is the address to try next, or is empty."""
    UNKNOWN = 2
    REJECTED = 3


class Bus:
    """A router that sends commands and queries to shards, which are identified by ID or by name.

    Call all methods on the host's event loop.
    """

    def __init__(
        self,
        host: Host,
        names: Mapping[str, ShardId] = MappingProxyType({}),
        *,
        closed: Collection[ShardId] = (),
    ) -> None:
        """Create the bus, and register it with ``host`` to handle requests from other hosts.

        Args:
            host: The local host.
            names: The shard names that callers on this host may use instead of shard IDs.
            closed: Shards that reject all requests. A command that a state machine cannot decode stops every
                host, so list the shards whose commands must be built by the application.
        """
        self._served: dict[ShardId, ServedShard] = {}
        self._host = host
        self._closed = closed
        self._names = names
        host.serve(_METHOD, self._on_request)

    def serve(self, shard: ShardId, handler: ServedShard) -> None:
        """Register ``handler`` to process requests for ``shard`` on this host.

        Without a handler, requests go directly to the shard's state machine.
        """
        self._served[shard] = handler

    async def propose(self, shard: ShardId | str, command: bytes, timeout_s: float) -> bytes:
        """Replicate a command through the shard's leader.

        Args:
            shard: The ID or the name of the shard.
            command: The command for the shard's state machine.
            timeout_s: How long to keep trying, in seconds.

        Returns:
            The state machine's result for the command.

        Raises:
            CommandRejected: If the shard rejected the command. A retry will not succeed.
            NotAccepted: If the shard is unknown, or no leader accepted the command in time. The command will
                never be applied.
            OutcomeUnknown: If the command may have been applied, or may be applied later.
        """
        return await self._send(_RequestKind.COMMAND, shard, command, timeout_s)

    async def query(
        self, shard: ShardId | str, query: bytes, timeout_s: float, *, linearizable: bool = True
    ) -> bytes:
        """Run a read-only query on a replica of a shard, preferably the local one.

        Args:
            shard: The ID or the name of the shard.
            query: The query for the shard's state machine.
            timeout_s: How long to keep trying, in seconds.
            linearizable: If false, the result may be stale.

        Returns:
            The state machine's result for the query.

        Raises:
            CommandRejected: If the shard rejected the query, or does not support queries.
            NotAccepted: If the shard is unknown, or no replica accepted the query in time.
            OutcomeUnknown: If a remote host received the query and did not respond.
        """
        kind = _RequestKind.QUERY if linearizable else _RequestKind.STALE_QUERY
        return await self._send(kind, shard, query, timeout_s)

    async def _send(self, kind: _RequestKind, target: ShardId | str, data: bytes, timeout_s: float) -> bytes:
        """Send a request to a host that can execute it for the shard ``target``, and return the response.

        The local host is tried first, and redirects are followed. A redirect may be missing or out of date,
        so all members are then tried in turn until the timeout expires.
        """
        shard = self._names.get(target) if isinstance(target, str) else target
        if shard is None:
            known_names = ", ".join(sorted(self._names)) or "none"
            raise NotAccepted(f"unknown shard {target!r} (known shards: {known_names})")

        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        own_address = self._host.config.address
        addresses = [own_address]
        tried: set[str] = set()
        problem = "the shard has no leader"
        while (left_s := deadline_s - loop.time()) > 0:
            if not addresses:
                # No host has executed the request. Start again with all members, the local host first.
                await asyncio.sleep(_PAUSE_S)
                members = self._host.cluster_members()
                other_addresses = [member.address for member in members if member.address != own_address]
                addresses = [own_address, *other_addresses]
                tried.clear()

            address = addresses.pop(0)
            tried.add(address)
            request = _HEAD.pack(kind, shard, left_s) + data
            try:
                if address == own_address:
                    response = await self._on_request(request)
                else:
                    response = await self._host.call(address, _METHOD, request, left_s)
            except (Unreachable, PeerRejected) as error:
                problem = str(error)
                continue

            outcome, payload = _decode_response(response)
            if outcome is _Outcome.DONE:
                return payload
            if outcome is _Outcome.UNKNOWN:
                raise OutcomeUnknown(payload.decode())
            if outcome is _Outcome.REJECTED:
                raise CommandRejected(payload.decode())

            # Follow the redirect, unless its target was already tried: two hosts may name each other.
            redirect = payload.decode()
            if redirect and redirect not in tried:
                addresses = [redirect, *(each for each in addresses if each != redirect)]

        raise NotAccepted(f"the request to shard {target} timed out after {timeout_s} s: {problem}")

    async def _on_request(self, request: bytes) -> bytes:
        """Execute a request on this host, and return its result or its error as an encoded response."""
        kind, shard_number, timeout_s = _HEAD.unpack_from(request)
        shard = ShardId(shard_number)
        data = request[_HEAD.size :]

        try:
            result = await self._execute(kind, shard, data, timeout_s)
            return _encode_response(_Outcome.DONE, result)
        except (CommandRejected, PayloadTooLarge) as error:
            return _encode_response(_Outcome.REJECTED, str(error).encode())
        except NotAccepted, ReadFailed:
            # The request had no effect, so the caller can try another host.
            leader = self._host.leader(shard)
            if leader is None or leader.name == self._host.config.name:
                return _encode_response(_Outcome.REDIRECT, b"")
            return _encode_response(_Outcome.REDIRECT, leader.address.encode())
        except OutcomeUnknown as error:
            return _encode_response(_Outcome.UNKNOWN, str(error).encode())
        except RaftError as error:
            return _encode_response(_Outcome.REJECTED, str(error).encode())

    async def _execute(self, kind: _RequestKind, shard: ShardId, data: bytes, timeout_s: float) -> bytes:
        """Execute a request on this host's replica, through the shard's handler if it has one."""
        if shard in self._closed:
            raise CommandRejected(f"shard {shard} does not accept requests from the bus")

        handler = self._served.get(shard)
        if handler is not None:
            if kind == _RequestKind.COMMAND:
                return await handler.propose(data, timeout_s)
            return await handler.query(data, timeout_s, linearizable=kind == _RequestKind.QUERY)

        if kind == _RequestKind.COMMAND:
            return await self._host.apply(data, timeout_s, shard)

        # A linearizable query waits for the read barrier. A stale query reads the state as it is.
        if kind == _RequestKind.QUERY:
            await self._host.barrier(timeout_s, shard)
        machine = self._host.machine(shard)
        if not isinstance(machine, QueriedMachine):
            raise CommandRejected(f"shard {shard} does not support queries")
        return machine.query(data)


def _encode_response(outcome: _Outcome, payload: bytes) -> bytes:
    return bytes((outcome,)) + payload


def _decode_response(response: bytes) -> tuple[_Outcome, bytes]:
    return _Outcome(response[0]), response[1:]
