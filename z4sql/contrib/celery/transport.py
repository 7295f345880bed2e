"""The kombu transport that lets Celery use z4 as its broker.

Each durable queue is a z4 namespace. The bindings between exchanges and queues are stored in z4's key-value
store.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit

from kombu.transport import virtual

from z4sql.client.errors import AccessDenied, Conflict, NotFound, Z4Error
from z4sql.contrib.celery import envelopes, revocations
from z4sql.contrib.celery.broadcasts import Binding, Subscription, broadcast
from z4sql.contrib.celery.cluster import DEFAULT_PORT, TRANSIENT_ERRORS, Cluster
from z4sql.contrib.celery.envelopes import Envelope
from z4sql.contrib.celery.events import EventSender, is_event
from z4sql.contrib.celery.inbox import Inbox
from z4sql.contrib.celery.leases import Leases
from z4sql.contrib.celery.message import LEASE_TOKEN, STARTED, DeliveredMessage
from z4sql.contrib.celery.prefetcher import MAX_TASKS, Prefetcher
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.versions import RELEASE

_BINDINGS: Final = "kombu/bindings/"
_PURGE_TIMEOUT_S: Final = 600.0
_WORKER_LOST: Final = "the worker was lost while the task was running; set acks_late to run such tasks again"


def _binding_key(*names: str) -> str:
    """Return the key under which a binding is stored in the key-value store.

    `names` are the exchange, the queue and the routing key. Passing fewer names returns a key prefix.
    """
    return _BINDINGS + "".join(f"{quote(name, safe='')}/" for name in names)


class Channel(virtual.Channel):
    """A kombu channel that publishes and consumes messages through z4.

    Many of its private methods override methods of kombu's base class.
    """

    Message = DeliveredMessage
    connection: Transport
    supports_fanout = True
    body_encoding = None
    do_restore = False  # Unacknowledged messages are released instead of being published again.

    lease_seconds = 60.0
    """The lease duration, in seconds. A lost worker's tasks are delivered again after this time."""
    zero_is_highest = False
    """If True, 0 is the highest priority, as with Redis. By default it is the lowest, as with RabbitMQ."""
    from_transport_options = ("lease_seconds", "zero_is_highest")

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self.cluster = connection.cluster
        self.leases = Leases(self.cluster, self.lease_seconds)
        self.slots_changed = threading.Condition()
        self._inbox = connection.inbox
        self._pid = os.getpid()
        self._events = EventSender(self)
        self._prefetcher: Prefetcher | None = None
        self._consumer_callbacks: dict[str, tuple[Any, bool]] = {}
        """The callback and the ``no_ack`` flag by queue."""
        self._prefetched: defaultdict[str, deque[Envelope]] = defaultdict(deque)
        self._unacked: dict[str, DeliveredMessage] = {}

    def close(self) -> None:
        # A forked child must not settle the leases of its parent.
        if self.closed or self._pid != os.getpid():
            return
        self._events.flush()
        super().close()
        self.leases.close()

    # Queues and bindings

    def _new_queue(self, queue: str, **options: Any) -> None:
        if options.get("auto_delete") or options.get("exclusive"):
            self.connection.auto_delete_queues.add(queue)
            if not options.get("durable"):
                self.connection.transient_queues.add(queue)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str | None, queue: str) -> None:
        transport, router = self.connection, self.typeof(exchange)
        binding = Binding(routing_key or "", pattern, queue)
        # `kombu.common.Broadcast` declares its queues as durable, although each belongs to one consumer.
        if router.type == "fanout" and queue in transport.auto_delete_queues:
            transport.transient_queues.add(queue)
        try:
            if queue in transport.transient_queues:
                subscription = Subscription(self.cluster, self._inbox, exchange, router)
                transport.subscriptions.setdefault(exchange, subscription).add(binding)
            else:
                key = _binding_key(exchange, queue, binding.routing_key)
                self.cluster.set_key(key, json.dumps([router.type, *binding]).encode())
        except BaseException:
            # kombu has already recorded the binding, and would skip it when the declaration is retried.
            self.state.binding_delete(queue, exchange, routing_key)
            raise

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", *_: Any, **__: Any) -> None:
        self.state.binding_delete(queue, exchange, routing_key)
        if queue not in self.connection.transient_queues:
            self.cluster.delete_key(_binding_key(exchange, queue, routing_key or ""))
        elif subscription := self.connection.subscriptions.get(exchange):
            subscription.bindings -= {
                item
                for item in subscription.bindings
                if (item.queue, item.routing_key) == (queue, routing_key or "")
            }

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if not (if_empty and self._size(queue)):
            for exchange, routing_key, _arguments in list(self.state.queue_bindings(queue)):
                self.queue_unbind(queue, exchange, routing_key)
            self._purge(queue)

    def get_table(self, exchange: str) -> list[Binding]:
        return [binding for _, binding in self._list_bindings(exchange)]

    def _list_bindings(self, *exchange: str) -> list[tuple[str, Binding]]:
        """Return the exchange type and the binding of each durable queue, for one exchange or for all."""
        rows = map(json.loads, self.cluster.list_values(_binding_key(*exchange)))
        return [(kind, Binding(*binding)) for kind, *binding in rows]

    def _size(self, queue: str) -> int:
        if queue in self.connection.transient_queues:
            return len(self._get_waiting(queue))
        # Every declaration reports the size, and a producer need not have the `read` role.
        with suppress(NotFound, AccessDenied):
            request = pb.GetNamespaceRequest(namespace=self.cluster.prefix + queue)
            return self.cluster.call(Rpc.GET_NAMESPACE, request, pb.Namespace).due_tasks
        return 0

    def _purge(self, queue: str) -> int:
        if queue in self.connection.transient_queues:
            return len(self._inbox.queues.pop(queue, ()))
        request = pb.ChangeTasksRequest(
            namespace=self.cluster.prefix + queue, change="purge", states=["scheduled"]
        )
        with suppress(NotFound):
            return self.cluster.connection.call(
                Rpc.CHANGE_TASKS, request, pb.ChangeTasksResponse, _PURGE_TIMEOUT_S, is_long_running=True
            ).changed
        return 0

    # Publishing

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        if not exchange:
            self._put(routing_key, message)
        elif is_event(message) and self._pid == os.getpid():
            self._events.add(exchange, message)
        else:
            if task_ids := revocations.read_revoked_ids(exchange, message):
                namespaces = {self.cluster.prefix + binding.queue for _, binding in self._list_bindings()}
                for task_id in task_ids:
                    revocations.revoke(self.cluster, task_id, namespaces)
            self.route(exchange, [message])

    def route(self, exchange: str, messages: Sequence[Envelope]) -> None:
        """Add each message to the durable queues that are bound to `exchange` with a matching routing key.

        If no queue matches, or the exchange type is fanout, broadcast the message to in-memory queues.
        """
        # The type comes from the bindings, because a publisher need not have declared the exchange.
        bindings, broadcasts = self._list_bindings(exchange), []
        for message in messages:
            routing_key = message["properties"]["delivery_info"]["routing_key"] or ""
            queues = {
                binding.queue
                for kind, binding in bindings
                if self.exchange_types[kind].lookup([binding], exchange, routing_key, None)
            }
            for queue in queues:
                self._put(queue, message)
            if not queues or bindings[0][0] == "fanout":
                broadcasts.append(message)
        if broadcasts:
            broadcast(self.cluster, exchange, broadcasts)

    def _put(self, queue: str, message: Envelope, **_: Any) -> None:
        if queue in self.connection.transient_queues:
            self._get_waiting(queue).append(envelopes.decode(envelopes.encode(message)))
            self._inbox.wake()
            return
        priority = self._get_message_priority(message, reverse=self.zero_is_highest)
        task = envelopes.to_task(message, self.cluster.prefix + queue, priority)
        try:
            self.cluster.create_task(task)
        except Conflict:
            # Celery runs both tasks if an application reuses the ID of one that is still waiting.
            task.unique_key = task.on_existing = ""
            self.cluster.create_task(task)

    # Consuming

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any
    ) -> None:
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        self._consumer_callbacks[queue] = callback, no_ack
        if queue not in self.connection.transient_queues:
            self._restart_prefetcher()
        self._inbox.wake()

    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is None or queue in self._active_queues or self._pid != os.getpid():
            return
        del self._consumer_callbacks[queue]
        if queue not in self.connection.transient_queues:
            self._restart_prefetcher()
            for envelope in self._prefetched.pop(queue, ()):
                self.leases.settle(pb.Nack(lease_token=envelope[LEASE_TOKEN], release=True))

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        with self.slots_changed:
            self.qos.prefetch_count = prefetch_count
            self.slots_changed.notify_all()

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> DeliveredMessage | None:
        if queue not in self.connection.transient_queues and not self._get_waiting(queue):
            request = pb.LeaseRequest(
                namespaces=[self.cluster.prefix + queue], lease_ms=self.leases.duration_ms
            )
            self.receive(self.cluster.call(Rpc.LEASE, request, pb.LeaseResponse).deliveries)
        return self._take(queue, no_ack) if self._get_waiting(queue) else None

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = list(self._unacked) if multiple and delivery_tag in self._unacked else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            if message := self._free_slot(tag):
                message.on_ack()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        if message := self._free_slot(delivery_tag):
            message.on_reject(requeue)

    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._unacked):
            self.basic_reject(tag, requeue=True)

    def count_free_slots(self) -> int:
        """Return the number of tasks that the prefetch limit allows the channel to lease."""
        waiting = sum(len(self._get_waiting(queue)) for queue in list(self._consumer_callbacks))
        limit: int = self.qos.prefetch_count
        return (limit - len(self._unacked) if limit else MAX_TASKS) - waiting

    def receive(self, deliveries: Sequence[pb.Delivery]) -> None:
        """Start renewing the leases of newly leased tasks, and buffer their messages until `deliver` is
        called.
        """
        for delivery in deliveries:
            task, token = delivery.task, delivery.lease_token
            self.leases.hold(delivery)
            try:
                if task.progress == STARTED and not self._is_newly_redriven(task):
                    raise ValueError(_WORKER_LOST)
                envelope = envelopes.decode(task.payload)
            except TRANSIENT_ERRORS:
                self.leases.settle(pb.Nack(lease_token=token, release=True))
                continue
            except (ValueError, Z4Error) as error:
                self.leases.settle(pb.Nack(lease_token=token, error=str(error), dead=True))
                continue
            envelope[LEASE_TOKEN] = token
            envelope["properties"]["delivery_tag"] = str(token)
            # A lost worker does not always use up an attempt, but it always leaves an error.
            is_redelivered = task.attempts > 1 or bool(task.last_error)
            envelope["properties"]["delivery_info"]["redelivered"] = is_redelivered
            self._prefetched[task.namespace.removeprefix(self.cluster.prefix)].append(envelope)
        if deliveries:
            self._inbox.wake()

    def _is_newly_redriven(self, task: pb.Task) -> bool:
        """Return True if no worker has been lost while holding `task` since the task was last redriven.

        Raises:
            Z4Error: If the task's history cannot be read.
        """
        if task.attempts > 1:
            return False
        # A lost worker does not always use up an attempt, so only the history shows what happened.
        request = pb.GetTaskRequest(namespace=task.namespace, task_id=task.id, linearizable=True)
        for event in reversed(self.cluster.call(Rpc.GET_TASK, request, pb.Task).events):
            if event.kind in ("redriven", "lease_expired", "nacked"):
                return event.kind == "redriven"
        return False

    def deliver(self, max_per_queue: int) -> int:
        """Pass buffered messages to the consumers' callbacks, and return the number of messages passed."""
        count = 0
        for queue in list(self._consumer_callbacks):
            for _ in range(min(len(self._get_waiting(queue)), max_per_queue)):
                # A callback may cancel a consumer or drain events itself.
                if queue in self._consumer_callbacks and self._get_waiting(queue):
                    callback, no_ack = self._consumer_callbacks[queue]
                    callback(self._take(queue, no_ack))
                    count += 1
        return count

    def _get_waiting(self, queue: str) -> deque[Envelope]:
        """Return the buffer of messages that have arrived for `queue` but have not reached a consumer.

        All channels of a connection share the buffer of an in-memory queue. For a durable queue, each channel
        has a separate buffer.
        """
        return (self._inbox.queues if queue in self.connection.transient_queues else self._prefetched)[queue]

    def _take(self, queue: str, no_ack: bool) -> DeliveredMessage:
        # Without the lock, the prefetcher could miss the message while it moves to `_unacked`, and lease too
        # many tasks.
        with self.slots_changed:
            message = DeliveredMessage(self._get_waiting(queue).popleft(), self)
            if no_ack:
                message.on_ack()
            else:
                self._unacked[message.delivery_tag] = message
            if no_ack or not self.qos.prefetch_count:
                self.slots_changed.notify_all()
        return message

    def _free_slot(self, delivery_tag: str) -> DeliveredMessage | None:
        with self.slots_changed:
            self.slots_changed.notify_all()
            return self._unacked.pop(delivery_tag, None)

    def _restart_prefetcher(self) -> None:
        if self._prefetcher is not None:
            self._prefetcher.stop()
        queues = self._consumer_callbacks.keys() - self.connection.transient_queues
        namespaces = sorted(self.cluster.prefix + queue for queue in queues)
        self._prefetcher = Prefetcher(self, namespaces) if namespaces and not self.closed else None


class Transport(virtual.Transport):
    """The kombu transport for ``z4://`` URLs."""

    Channel = Channel
    can_parse_url = True
    default_port = DEFAULT_PORT
    driver_type = driver_name = "z4"
    connection_errors = (*virtual.Transport.connection_errors, *TRANSIENT_ERRORS)
    # Without `asynchronous`, the prefork pool would fall back to a blocking loop.
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    cluster: Cluster
    """The cluster, once the connection is established."""

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.inbox = Inbox()
        self.subscriptions: dict[str, Subscription] = {}
        self.auto_delete_queues: set[str] = set()
        self.transient_queues: set[str] = set()
        self._pid = os.getpid()
        # Workers publish the host name in `inspect stats`, so the token must not remain part of it.
        url = urlsplit(client.hostname or "")
        if url.password:
            client.password = unquote(url.password)
            client.hostname = url._replace(netloc=url.netloc.rpartition("@")[2]).geturl()

    def driver_version(self) -> str:
        return RELEASE

    def establish_connection(self) -> Any:
        self.cluster = Cluster(self.client.hostname or "", self.client.password or "")
        timeout_s = self.client.connect_timeout or self.cluster.timeout_s
        self.cluster.connection.call(Rpc.GET_CLUSTER_ID, b"", pb.ClusterId, timeout_s)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        self.cluster.connection.close()
        self.subscriptions.clear()
        self.state.clear()
        # A forked child shares the event loop's epoll set with its parent.
        if self._pid == os.getpid():
            self.inbox.detach()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        loop.add_reader(self.inbox.attach(loop), self._on_readable)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline_s = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_waiting(MAX_TASKS):
            if not self.inbox.wait(None if deadline_s is None else deadline_s - time.monotonic()):
                raise TimeoutError

    def _on_readable(self) -> None:
        # The solo pool runs a task inside the callback. The loop has to process acks and commands in between.
        if self._deliver_waiting(1):
            self.inbox.wake()

    def _deliver_waiting(self, max_per_queue: int) -> int:
        self.inbox.reset()
        return sum(channel.deliver(max_per_queue) for channel in list(self.channels))
