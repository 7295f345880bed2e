"""The connection to a z4 cluster, used by both the Celery transport and the result backend."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final
from urllib.parse import parse_qs, unquote, urlsplit

from google.protobuf.message import Message

from z4sql.client.access import Access, Tls, TokenFile, resolve_endpoints
from z4sql.client.connection import R
from z4sql.client.errors import (
    Closed,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Unavailable,
    error_from_status,
)
from z4sql.client.http_connection import HttpConnection
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc

DEFAULT_PORT: Final = 6355
TRANSIENT_ERRORS: Final = (Unavailable, OutcomeUnknown, Overloaded, Closed)
"""The errors after which the same call may succeed later."""
_DEFAULT_TIMEOUT_S: Final = 15.0
_TLS_FILES: Final = ("ca_file", "certificate_file", "key_file")
_PARAMETERS: Final = ("peer", "timeout", "token_file", "tls", *_TLS_FILES)
_KEYS_PER_PAGE: Final = 1_000


def new_request_id() -> str:
    return os.urandom(12).hex()


class Cluster:
    """A connection that any thread or forked child may use. Its methods raise the client's `Z4Error`.

    Args:
        url: ``z4://[:TOKEN@]HOST[:PORT][/NAME][?PARAMETER=VALUE&...]``. A missing host, token or
            CA comes from the environment variables that `Client` reads.
        token: The token to use if the URL has none.

    Raises:
        ValueError: The URL, the token or a TLS file is invalid, or the token would be sent in plaintext.
        OSError: A file cannot be read.
    """

    def __init__(self, url: str, token: str = "") -> None:
        parts = urlsplit(url)
        query = parse_qs(parts.query)
        if unknown := query.keys() - _PARAMETERS:
            raise ValueError(
                f"unknown parameter {min(unknown)!r} in the z4 URL; use {', '.join(_PARAMETERS)}"
            )
        if "," in parts.netloc.rpartition("@")[2]:
            raise ValueError("invalid z4 URL: write several peers as z4://HOST:PORT?peer=HOST:PORT&peer=...")
        options = {name: values[-1] for name, values in query.items()}
        if options.get("tls", "true") != "true":
            raise ValueError("invalid parameter tls in the z4 URL: write tls=true or omit it")
        host = parts.hostname or ""
        endpoint = f"{f'[{host}]' if ':' in host else host}:{parts.port or DEFAULT_PORT}"
        endpoints = [*resolve_endpoints(endpoint if host else None), *query.get("peer", ())]
        token = unquote(parts.password or "") or token
        access = Access.resolve(
            TokenFile(options["token_file"]) if "token_file" in options else token or None,
            Tls(*map(options.get, _TLS_FILES)) if options.keys() & {"tls", *_TLS_FILES} else None,
        )
        name = unquote(parts.path.strip("/"))
        self.prefix = f"{name}." if name else ""
        """The prefix of all namespace names and keys. Methods such as `get_key` add it automatically."""
        self.timeout_s = float(options.get("timeout", _DEFAULT_TIMEOUT_S))
        self.connection = HttpConnection(endpoints, access)

    def call(self, rpc: Rpc, request: Message, response: type[R]) -> R:
        """Call `rpc` and return its response. Retry across leader changes for up to `timeout_s` seconds.

        Raises:
            QuotaExceeded: A quota is exhausted, or the key-value store is full.
        """
        try:
            return self.connection.call(rpc, request, response, self.timeout_s)
        except Overloaded as error:
            if error.reason != "STORE_FULL":
                raise
            # kombu would treat `Overloaded` as a lost connection, and reconnect until keys are deleted.
            raise QuotaExceeded(str(error), reason=error.reason) from None

    def create_task(self, task: pb.CreateTaskRequest) -> None:
        """Create a task, and wait until it is stored durably.

        This uses the CreateTasks RPC. CreateTask costs more because its response contains the whole task.
        """
        request = pb.CreateTasksRequest(request_id=new_request_id(), tasks=[task])
        (result,) = self.call(Rpc.CREATE_TASKS, request, pb.CreateTasksResponse).results
        if result.status:
            raise error_from_status(result.status, result.message, result.reason, result.field)

    def get_key(self, key: str) -> bytes | None:
        try:
            return self.call(Rpc.GET_KEY, pb.GetKeyRequest(key=self.prefix + key), pb.Key).value
        except NotFound:
            return None

    def set_key(self, key: str, value: bytes, ttl_ms: int = 0) -> None:
        request = pb.SetKeyRequest(
            request_id=new_request_id(), key=self.prefix + key, value=value, ttl_ms=ttl_ms
        )
        self.call(Rpc.SET_KEY, request, pb.WriteKeysResponse)

    def delete_key(self, key: str) -> None:
        request = pb.DeleteKeyRequest(request_id=new_request_id(), key=self.prefix + key)
        self.call(Rpc.DELETE_KEY, request, pb.WriteKeysResponse)

    def list_values(self, prefix: str) -> Iterator[bytes]:
        """Yield the values of all keys that start with `prefix`."""
        request = pb.ListKeysRequest(prefix=self.prefix + prefix, limit=_KEYS_PER_PAGE)
        while True:
            page = self.call(Rpc.LIST_KEYS, request, pb.ListKeysResponse)
            yield from (key.value for key in page.keys)
            if not page.more:
                return
            request.after = page.keys[-1].key
