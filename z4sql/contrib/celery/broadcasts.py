"""Delivers Celery's remote control commands, their replies and monitoring events.

These messages go to transient queues. A transient queue exists only in the memory of one connection. The
sender writes each message to z4's key-value store as a short-lived key under the name of its exchange. Each
receiving connection watches those keys.
"""

import logging
import threading
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from z4sql.client.errors import Closed, QuotaExceeded, Unavailable, Z4Error
from z4sql.contrib.celery import envelopes
from z4sql.contrib.celery.cluster import TRANSIENT_ERRORS, Cluster, new_request_id
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.inbox import Inbox
from z4sql.contrib.celery.outages import RETRY_DELAY_S
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

_TTL_MS: Final = 10_000
"""The lifetime of a broadcast message, in milliseconds.

A receiver may miss messages if it is disconnected for longer.
"""

_log = logging.getLogger(__name__)


class Binding(NamedTuple):
    """A rule that routes an exchange's matching messages to a queue. The field order is kombu's."""

    routing_key: str
    pattern: str | None
    queue: str


def broadcast(cluster: Cluster, exchange: str, messages: Sequence[Envelope]) -> None:
    """Send `messages` to the in-memory queues that are currently bound to `exchange`.

    Raises:
        QuotaExceeded: The key-value store or a key quota is full. A worker's reply to a remote control
            command is dropped instead, because the command has already taken effect.
    """
    request = pb.WriteKeysRequest(request_id=new_request_id())
    # The timestamp and the number order the messages if a watch receives them as a snapshot.
    prefix = f"{cluster.prefix}{_key_prefix(exchange)}{time.time_ns()}-{request.request_id}"
    for number, message in enumerate(messages):
        key = f"{prefix}-{number:03}"
        request.operations.add(set=pb.KeySet(key=key, value=envelopes.encode(message), ttl_ms=_TTL_MS))

    try:
        cluster.call(Rpc.WRITE_KEYS, request, pb.WriteKeysResponse)
    except QuotaExceeded as error:
        is_control_reply = exchange.startswith("reply.") and exchange.endswith(".pidbox")
        if not is_control_reply:
            raise
        _log.warning("dropped a message to the exchange %s: %s", exchange, error)


def _key_prefix(exchange: str) -> str:
    return f"kombu/broadcasts/{quote(exchange, safe='')}/"


class Subscription:
    """Receives the messages that are broadcast to one exchange, and puts them into in-memory queues.

    A background thread watches the exchange's keys in z4 until the connection is closed.

    Args:
        cluster: The cluster to watch.
        inbox: The holder of the in-memory queues.
        exchange: The name of the exchange.
        router: The kombu object that matches routing keys for this type of exchange.
    """

    def __init__(self, cluster: Cluster, inbox: Inbox, exchange: str, router: Any) -> None:
        self.bindings: frozenset[Binding] = frozenset()
        self._cluster = cluster
        self._inbox = inbox
        self._exchange = exchange
        self._router = router
        self._thread: threading.Thread | None = None
        self._started = threading.Event()
        self._start_error: Z4Error | None = None

    def add(self, binding: Binding) -> None:
        """Start delivering the exchange's matching messages to the queue named in `binding`.

        The queue receives every matching message that is sent after this method returns.

        Raises:
            Z4Error: The subscription to the exchange failed or timed out.
        """
        self.bindings |= {binding}

        # The thread is also gone after a fork.
        if self._thread is None or not self._thread.is_alive():
            self._started = threading.Event()
            self._start_error = None
            self._thread = threading.Thread(target=self._run, name="z4 broadcasts", daemon=True)
            self._thread.start()

        if not self._started.wait(self._cluster.timeout_s):
            raise Unavailable(f"the subscription to the exchange {self._exchange!r} timed out")
        if self._start_error is not None:
            raise self._start_error

    def _run(self) -> None:
        prefix = self._cluster.prefix + _key_prefix(self._exchange)

        # Each watch sends "begin", a snapshot of the existing keys, "ready", and then the changes.
        # The first snapshot has messages from before the subscription, so it is not routed.
        newest_version = 0
        routed_version = 0
        while True:
            try:
                for change in self._cluster.connection.watch(prefix, self._cluster.timeout_s):
                    if change.kind == "begin":
                        # After a reconnection, the snapshot repeats the messages up to this version.
                        routed_version = newest_version
                    elif change.kind == "ready":
                        routed_version = 0
                        self._started.set()
                    elif change.kind == "set" and change.version > routed_version:
                        newest_version = max(newest_version, change.version)
                        if self._started.is_set():
                            self._route(change.value)
            except Closed:
                return
            except Z4Error as error:
                if not self._started.is_set() and not isinstance(error, TRANSIENT_ERRORS):
                    self._start_error = error
                    self._started.set()
                    return
                _log.warning("cannot watch the exchange %s: %s", self._exchange, error)
                time.sleep(RETRY_DELAY_S)

    def _route(self, payload: bytes) -> None:
        try:
            routing_key = envelopes.decode(payload)["properties"]["delivery_info"].get("routing_key", "")
        except ValueError as error:
            _log.warning("ignored a broadcast to the exchange %s: %s", self._exchange, error)
            return

        for queue in self._router.lookup(self.bindings, self._exchange, routing_key, None):
            # Consumers modify their messages, so each queue needs a separate copy.
            self._inbox.queues[queue].append(envelopes.decode(payload))
            self._inbox.wake()
