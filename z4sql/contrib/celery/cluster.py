"""The connection to a z4 cluster, used by both the Celery transport and the result backend."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, ClassVar, Final
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

from celery import current_task
from google.protobuf.message import Message

from z4sql.client.access import CA_FILE_VARIABLE, Access, Tls, TokenFile, change_reason, resolve_endpoints
from z4sql.client.connections.batcher import BatchSender
from z4sql.client.connections.http_connection import BlockingConnection, run_blocking
from z4sql.client.errors import (
    Closed,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Unavailable,
    Z4Error,
    error_from_status,
)
from z4sql.contrib.celery import outages
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

DEFAULT_PORT: Final = 6355
TRANSIENT_ERRORS: Final = (Unavailable, OutcomeUnknown, Overloaded, Closed)
"""The errors after which the same call may succeed later."""
MAX_TTL_MS: Final = 366 * 86_400_000
"""z4's limit on the lifetime of a key."""
_DAEMON_TIMEOUT_S: Final = 15.0
_TIMEOUT_S: Final = 6.0
"""The default timeout outside workers. It outlasts an election, and lets ``delay()`` fail within 10 s."""
_OUTAGE_S: Final = 3.0
_OUTAGE_TIMEOUT_S: Final = 0.25
"""The timeout during the `_OUTAGE_S` after a call has timed out, so that Celery's retries do not add up."""
_TLS_FILES: Final = ("ca_file", "certificate_file", "key_file")
_PARAMETERS: Final = ("peer", "timeout", "token_file", "tls", *_TLS_FILES)
_KEYS_REASON: Final = "Celery"
"""The reason that lets results and other keys use the disk reserve, so that workers can finish tasks."""
_KEYS_PER_PAGE: Final = 1_000


def new_request_id() -> str:
    return os.urandom(12).hex()


def _read_options(url: SplitResult, query: dict[str, list[str]]) -> dict[str, str]:
    """Validate a URL with the parameters `query`, and return the last value of each parameter."""
    if unknown := query.keys() - _PARAMETERS:
        raise ValueError(f"unknown parameter {min(unknown)!r} in the z4 URL; use {', '.join(_PARAMETERS)}")

    _, _, address = url.netloc.rpartition("@")
    if "," in address:
        raise ValueError("invalid z4 URL: write several peers as z4://HOST:PORT?peer=HOST:PORT&peer=...")

    options = {name: values[-1] for name, values in query.items()}
    if options.get("tls", "true") != "true":
        raise ValueError("invalid parameter tls in the z4 URL: write tls=true or omit it")
    return options


def _read_endpoint(url: SplitResult) -> str | None:
    """Return the ``HOST:PORT`` of a URL, or None if it has no host."""
    host = url.hostname
    port = url.port or DEFAULT_PORT
    if not host:
        return None
    if ":" in host:  # An IPv6 address
        return f"[{host}]:{port}"
    return f"{host}:{port}"


def _choose_tls(options: dict[str, str]) -> Tls | None:
    """Return the TLS configuration for the parameters of a URL, or None if they do not mention TLS."""
    if options.keys().isdisjoint(("tls", *_TLS_FILES)):
        return None

    ca_file = options.get("ca_file")
    if ca_file is None and "tls" not in options:
        ca_file = os.environ.get(CA_FILE_VARIABLE) or None
    return Tls(ca_file, options.get("certificate_file"), options.get("key_file"))


class Cluster:
    """A connection that any thread or forked child may use. Its methods raise the client's `Z4Error`.

    Args:
        url: ``z4://[:TOKEN@]HOST[:PORT][/NAME][?PARAMETER=VALUE&...]``. A missing host, token or
            CA comes from the environment variables that `Client` reads.
        token: The token to use if the URL has none.
        peers: The addresses of further peers.

    Raises:
        ValueError: The URL, the token or a TLS file is invalid, or the token would be sent in plaintext.
        OSError: A file cannot be read.
    """

    is_in_daemon: ClassVar[bool] = False
    """True in a worker and in ``celery beat``, where no user waits for a call."""
    _outage_until_s: ClassVar[dict[str, float]] = {}
    """By endpoint, because kombu replaces the whole connection after an error."""

    def __init__(self, url: str, token: str = "", peers: Sequence[str] = ()) -> None:
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        options = _read_options(parts, query)
        endpoints = [*resolve_endpoints(_read_endpoint(parts)), *query.get("peer", ()), *peers]

        credential: TokenFile | str | None
        if "token_file" in options:
            credential = TokenFile(options["token_file"])
        else:
            credential = unquote(parts.password or "") or token or None
        access = Access.resolve(credential, _choose_tls(options))

        name = unquote(parts.path.strip("/"))
        self.prefix = f"{name}." if name else ""
        """The prefix of all namespace names and keys. Methods such as `read_key` add it automatically."""
        self.has_tls = access.tls is not None
        self.connection = BlockingConnection(endpoints, access)
        self._endpoint = endpoints[0]
        self._timeout_s = float(options.get("timeout", 0))

    @property
    def timeout_s(self) -> float:
        """How long a call is retried, in seconds."""
        if self._timeout_s:
            return self._timeout_s
        return _DAEMON_TIMEOUT_S if self._is_patient() else _TIMEOUT_S

    def _is_patient(self) -> bool:
        # A worker with another broker imports this package too late to set `is_in_daemon`.
        return self.is_in_daemon or bool(current_task)

    def call[R: Message](
        self, rpc: Rpc, request: Message | bytes, response: type[R], timeout_s: float = 0
    ) -> R:
        """Call `rpc` and return its response. Retry across leader changes for up to `timeout_s` seconds.

        A task and the main loop of a worker wait for as long as it takes. See `outages`.

        Raises:
            QuotaExceeded: A quota is exhausted, or the key-value store has no space.
        """
        return outages.repeat_in_outage(partial(self._call_once, rpc, request, response, timeout_s))

    def _call_once[R: Message](
        self, rpc: Rpc, request: Message | bytes, response: type[R], timeout_s: float
    ) -> R:
        outage_until_s = self._outage_until_s.get(self._endpoint, 0)
        is_outage = time.monotonic() < outage_until_s and not self._is_patient()
        if is_outage:
            timeout_s = _OUTAGE_TIMEOUT_S
        elif not timeout_s:
            timeout_s = self.timeout_s

        sets_keys = rpc in (Rpc.SET_KEY, Rpc.WRITE_KEYS)
        reason = change_reason(_KEYS_REASON, automatic=True) if sets_keys else nullcontext()
        try:
            with reason:
                return self.send(rpc, request, response, timeout_s)
        except (Unavailable, OutcomeUnknown, Overloaded) as error:
            if error.reason == "STORE_FULL" or (error.reason == "DISK_LOW" and sets_keys):
                # kombu would treat `Overloaded` as a lost connection, and reconnect until keys are deleted.
                raise QuotaExceeded(str(error), reason=error.reason) from None
            if is_outage:
                # Celery reports only the last error, whose short timeout would look like the cause.
                error.args = (f"an earlier call has just failed, so this one waited only briefly: {error}",)
            else:
                self._outage_until_s[self._endpoint] = time.monotonic() + _OUTAGE_S
            raise

    def check_reachable(self, default_timeout_s: float) -> None:
        """Wait until a peer responds, for the URL's ``timeout`` or else for `default_timeout_s`."""
        self.call(Rpc.GET_CLUSTER_ID, b"", pb.ClusterId, self._timeout_s or default_timeout_s)

    def send[R: Message](
        self, rpc: Rpc, request: Message | bytes, response: type[R], timeout_s: float, **options: Any
    ) -> R:
        """Call `rpc` with exactly the given timeout and the options of `ClusterConnection.call`."""
        return run_blocking(self.connection.call(rpc, request, response, timeout_s, **options))

    def close(self) -> None:
        """Abort this process's calls and watches in flight, and reject further ones."""
        run_blocking(self.connection.close())

    def create_task(self, task: pb.CreateTaskRequest, request_id: str) -> None:
        """Create a task, and wait until it is stored durably.

        This uses the CreateTasks RPC. CreateTask costs more because its response contains the whole task.
        """
        # The task's own result can also report an outage.
        outages.repeat_in_outage(partial(self._create_in_one_request, [task], request_id))

    def _create_in_one_request(self, tasks: Sequence[pb.CreateTaskRequest], request_id: str) -> None:
        request = pb.CreateTasksRequest(request_id=request_id, tasks=tasks)
        for result in self.call(Rpc.CREATE_TASKS, request, pb.CreateTasksResponse).results:
            if result.status:
                raise error_from_status(result.status, result.message, result.reason, result.field)

    def create_tasks(self, tasks: Sequence[pb.CreateTaskRequest]) -> None:
        """Create tasks that fit into one request. Like `Client.create_many`, wait longer for a slow leader.

        Raises:
            Z4Error: The error of the first task that was not confirmed. The other tasks may exist.
        """
        if outages.must_wait():
            self._create_in_one_request(tasks, new_request_id())
            return

        sender = BatchSender(self.connection, self.timeout_s)
        for result in run_blocking(sender.send_all(tasks, nullcontext)):
            if isinstance(result, Z4Error):
                raise result

    def get_task(self, namespace: str, task_id: str) -> pb.Task:
        request = pb.GetTaskRequest(namespace=namespace, task_id=task_id, linearizable=True)
        return self.call(Rpc.GET_TASK, request, pb.Task)

    def change_task(self, namespace: str, task_id: str, **change: Any) -> pb.Task:
        """Change a task, and return it. `change` holds the other fields of a `ChangeTaskRequest`."""
        request = pb.ChangeTaskRequest(
            request_id=new_request_id(), namespace=namespace, task_id=task_id, **change
        )
        return self.call(Rpc.CHANGE_TASK, request, pb.ChangeTaskResponse).task

    def get_namespace(self, namespace: str) -> pb.Namespace:
        return self.call(Rpc.GET_NAMESPACE, pb.GetNamespaceRequest(namespace=namespace), pb.Namespace)

    def read_key(self, key: str) -> pb.Key | None:
        try:
            return self.call(Rpc.GET_KEY, pb.GetKeyRequest(key=self.prefix + key), pb.Key)
        except NotFound:
            return None

    def set_key(
        self, key: str, value: bytes, ttl_ms: int = 0, lease: str = "", expected_version: int | None = None
    ) -> None:
        request = pb.SetKeyRequest(
            request_id=new_request_id(),
            key=self.prefix + key,
            value=value,
            ttl_ms=ttl_ms,
            lease=lease and self.prefix + lease,
            expected_version=expected_version,
        )
        self.call(Rpc.SET_KEY, request, pb.WriteKeysResponse)

    def delete_key(self, key: str) -> None:
        request = pb.DeleteKeyRequest(request_id=new_request_id(), key=self.prefix + key)
        self.call(Rpc.DELETE_KEY, request, pb.WriteKeysResponse)

    def list_keys(self, prefix: str, after: str = "", page_size: int = _KEYS_PER_PAGE) -> Iterator[pb.Key]:
        """Yield the keys that start with `prefix` and sort after `after`, without `self.prefix`."""
        request = pb.ListKeysRequest(
            prefix=self.prefix + prefix, after=after and self.prefix + after, limit=page_size
        )
        while True:
            page = self.call(Rpc.LIST_KEYS, request, pb.ListKeysResponse)
            for key in page.keys:
                request.after = key.key
                key.key = key.key.removeprefix(self.prefix)
                yield key
            if not page.more:
                return
