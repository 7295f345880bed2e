"""The REST API of the key-value store: ``/v1/kv/KEY``, ``/v1/kv?prefix=`` and ``/v1/watch``.

Each request maps to one call of the `KeyValue` service, with the same permissions, metrics and errors.
Watches are sent as server-sent events.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from http import HTTPStatus
from itertools import count
from types import MappingProxyType
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from h2rpc.sockets import address_text
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.server.rpc.errors import CallError, invalid, malformed, truncate
from z4sql.server.rpc.methods import LocalCall, Methods
from z4sql.server.services.kv import KEY_CHANGED
from z4sql.server.web.bodies import BodyReader
from z4sql.server.web.gateway import CONTENT_TYPE, error_response, is_json, parse_timeout, while_connected
from z4sql.server.web.json_messages import did_you_mean, read_json

RAW: Final = "application/octet-stream"
_MAX_BODY_BYTES: Final = 7 << 20
"""Maximum size of a request body, in bytes.

The limit is large enough for the largest value with every character escaped, plus the other fields.
"""
_FIELDS: Final = ("value", "value_base64", "ttl_ms", "lease")
_MAX_UINT32: Final = (1 << 32) - 1
_MAX_UINT64: Final = (1 << 64) - 1
_MAX_DIGITS: Final = 20
_EVENT_ID_PARTS: Final = 3
"""Number of dash-separated parts in the ID of a server-sent event: log index, key version and store ID."""
_HEADERS: Final = {"cache-control": "no-store", "x-content-type-options": "nosniff"}


class KeyValueEndpoints:
    """Translates REST requests for keys into calls of the RPC handlers in `methods`."""

    def __init__(self, methods: Methods, bodies: BodyReader) -> None:
        self._methods = methods
        self._bodies = bodies

    def routes(self) -> list[Route]:
        return [
            Route("/v1/kv", self._list),
            Route("/v1/kv/{key:path}", self._get, methods=["GET"]),
            Route("/v1/kv/{key:path}", self._set, methods=["PUT"]),
            Route("/v1/kv/{key:path}", self._delete, methods=["DELETE"]),
            Route("/v1/watch", _WatchEndpoint(self._methods), methods=["GET"]),
        ]

    async def _list(self, request: Request) -> Response:
        self._admit(Rpc.LIST_KEYS, request)
        _check_query(request, "prefix", "after", "limit", "stale", "shard")
        rpc_request = pb.ListKeysRequest(
            prefix=request.query_params.get("prefix", ""),
            after=request.query_params.get("after", ""),
            limit=min(_parse_query_int(request, "limit"), _MAX_UINT32),
            stale=_is_stale(request),
            shard=_parse_shard(request),
        )

        encoded = await self._call(Rpc.LIST_KEYS, request, rpc_request.SerializeToString())
        found = pb.ListKeysResponse.FromString(encoded)
        keys = [_encode_key(key) for key in found.keys]
        return _json_response({"keys": keys, "more": found.more, "index": found.index})

    async def _get(self, request: Request) -> Response:
        self._admit(Rpc.GET_KEY, request)
        _check_query(request, "stale", "shard")
        rpc_request = pb.GetKeyRequest(
            key=_parse_key(request), stale=_is_stale(request), shard=_parse_shard(request)
        )

        encoded = await self._call(Rpc.GET_KEY, request, rpc_request.SerializeToString())
        found = pb.Key.FromString(encoded)

        tag = {"etag": f'"{found.version}"'}
        if RAW in request.headers.get("accept", ""):
            return Response(found.value, headers={**_HEADERS, **tag}, media_type=RAW)
        return _json_response(_encode_key(found), tag)

    async def _set(self, request: Request) -> Response:
        content_type = request.headers.get("content-type", "")
        is_raw = content_type == RAW
        if not (is_raw or is_json(content_type)):
            problem = invalid("content-type", f"must be {CONTENT_TYPE}, or {RAW} for a raw value")
            return error_response(problem, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)

        self._admit(Rpc.SET_KEY, request)

        # A raw body holds only the value, so the other fields are query parameters.
        if is_raw:
            _check_query(request, "shard", "ttl_ms", "lease")
        else:
            _check_query(request, "shard")

        encoding = request.headers.get("content-encoding", "identity")
        if encoding != "identity":
            raise invalid(
                "content-encoding", f"must be identity for this endpoint, got {truncate(encoding)!r}"
            )

        rpc_request = pb.SetKeyRequest(
            key=_parse_key(request),
            expected_version=_parse_expected_version(request),
            shard=_parse_shard(request),
        )
        async with self._bodies.read(request, _MAX_BODY_BYTES) as body:
            if is_raw:
                rpc_request.value = body
                rpc_request.ttl_ms = _parse_query_int(request, "ttl_ms")
                rpc_request.lease = request.query_params.get("lease", "")
            else:
                _fill(rpc_request, body)
            return await self._write(Rpc.SET_KEY, request, rpc_request.SerializeToString())

    async def _delete(self, request: Request) -> Response:
        self._admit(Rpc.DELETE_KEY, request)
        _check_query(request, "shard")
        rpc_request = pb.DeleteKeyRequest(
            key=_parse_key(request),
            expected_version=_parse_expected_version(request),
            shard=_parse_shard(request),
        )
        return await self._write(Rpc.DELETE_KEY, request, rpc_request.SerializeToString())

    def _admit(self, rpc: Rpc, request: Request) -> None:
        """Authorize a request before its body is read, so that an unauthorized client causes no work.

        Raises:
            CallError: If the caller may not call `rpc`.
        """
        self._methods.admit(rpc, *_caller(request))

    async def _write(self, rpc: Rpc, request: Request, data: bytes) -> Response:
        try:
            encoded = await self._call(rpc, request, data)
        except CallError as error:
            status = HTTPStatus.PRECONDITION_FAILED if error.reason == KEY_CHANGED else None
            return error_response(error, status)

        written = pb.WriteKeysResponse.FromString(encoded)
        return _json_response(
            {"changed": written.changed, "version": written.version, "index": written.index}
        )

    async def _call(self, rpc: Rpc, request: Request, data: bytes) -> bytes:
        metadata, address = _caller(request)
        context = LocalCall(metadata, parse_timeout(request.headers), address)
        return await while_connected(request, self._methods.unary_calls[rpc](data, context))


class _WatchEndpoint:
    """The ASGI application that serves ``/v1/watch``."""

    def __init__(self, methods: Methods) -> None:
        self._methods = methods

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            self._methods.admit(Rpc.WATCH_KEYS, *_caller(request))
            rpc_request, seen_version = _parse_watch(request)
            events = _EventStream(request, send, rpc_request, seen_version)
        except CallError as error:
            await error_response(error)(scope, receive, send)
            return

        try:
            await while_connected(request, self._methods.stream_calls[Rpc.WATCH_KEYS](events))
        except CallError as error:
            if not events.has_started:
                await error_response(error)(scope, receive, send)
                return

            # The status has been sent, so the error becomes an event. The browser reconnects automatically.
            content = {"code": error.code.name.lower(), "message": error.message}
            await events.add(_format_event("error", content))

        await send({"type": "http.response.body"})


def _parse_watch(request: Request) -> tuple[pb.WatchKeysRequest, int]:
    """Parse a watch request, and return it with the newest version that the client has already seen.

    Raises:
        CallError: If a query parameter or the ``Last-Event-ID`` header is invalid.
    """
    _check_query(request, "prefix", "from", "shard")

    # A browser that reconnects sends the same URL again, so the event ID takes precedence over ``from``.
    if last_id := request.headers.get("last-event-id", ""):
        parts = last_id.split("-")
        if len(parts) != _EVENT_ID_PARTS:
            raise invalid("last-event-id", f"must be the ID of an earlier event, got {truncate(last_id)!r}")

        index_text, version_text, store_text = parts
        from_index = _parse_uint64(index_text, "last-event-id")
        store = _parse_uint64(store_text, "last-event-id")
        seen_version = _parse_uint64(version_text, "last-event-id")
    else:
        from_index = _parse_query_int(request, "from")
        store = 0
        seen_version = 0

    rpc_request = pb.WatchKeysRequest(
        prefix=request.query_params.get("prefix", ""),
        from_index=from_index,
        shard=_parse_shard(request),
        store=store,
    )
    return rpc_request, seen_version


class _EventStream(LocalCall):
    """A call context that sends the responses of a key-value watch as server-sent events.

    The name of each event is the kind of change. Its ID consists of the log index to resume from, the last
    version sent, and the store's ID. Events of the initial snapshot have no ID, so a browser that is
    disconnected during the snapshot starts over.
    """

    def __init__(self, request: Request, send: Send, rpc_request: pb.WatchKeysRequest, version: int) -> None:
        """Create the context for a watch. Changes up to `version` are skipped as already seen."""
        metadata, address = _caller(request)
        super().__init__(metadata, None, address)
        self.has_started = False
        self._send = send
        self._watch = rpc_request
        self._version = version
        self._is_resumable = bool(rpc_request.from_index)

    async def read(self) -> object:
        return self._watch.SerializeToString()

    async def write(self, message: bytes) -> None:
        response = pb.WatchKeysResponse.FromString(message)
        self._watch.store = response.store

        events = "".join(map(self._format_change, response.changes))
        if response.index:
            # An ID without data dispatches no event, but moves the point from which the browser resumes.
            events += f"id: {response.index + 1}-0-{response.store}\n\n"
        await self.add(events)

    async def add(self, events: str) -> None:
        """Send formatted events to the client, starting the HTTP response on the first call."""
        if not self.has_started:
            self.has_started = True
            headers = {**_HEADERS, "content-type": "text/event-stream", "x-accel-buffering": "no"}
            raw_headers = [(name.encode(), value.encode()) for name, value in headers.items()]
            await self._send({"type": "http.response.start", "status": HTTPStatus.OK, "headers": raw_headers})

        await self._send({"type": "http.response.body", "body": events.encode(), "more_body": True})

    def _format_change(self, change: pb.KeyChange) -> str:
        # "begin" and "ready" enclose a snapshot, which replaces everything that the client has seen.
        match change.kind:
            case "begin":
                self._is_resumable = False
                self._version = 0
                return _format_event("begin", {}, event_id="")
            case "ready":
                self._is_resumable = True
                return _format_event("ready", {})

        if change.version <= self._version:
            return ""

        content: dict[str, object] = {"key": change.key, "version": change.version}
        if change.kind == "set":
            content |= _encode_value(change.value)

        if not self._is_resumable:
            return _format_event(change.kind, content)
        event_id = f"{change.index}-{change.version}-{self._watch.store}"
        return _format_event(change.kind, content, event_id)


def _format_event(kind: str, content: Mapping[str, object], event_id: str | None = None) -> str:
    """Format one event (HTML Standard, "Server-sent events"). An empty ID resets the browser's last ID."""
    id_line = "" if event_id is None else f"id: {event_id}\n"
    return f"event: {kind}\n{id_line}data: {json.dumps(content, ensure_ascii=False)}\n\n"


def _caller(request: Request) -> tuple[tuple[tuple[str, str], ...], str]:
    """Return the headers and the client address of `request`, as `LocalCall` expects them."""
    return tuple(request.headers.items()), address_text(request.scope.get("client"))


def _parse_key(request: Request) -> str:
    key: str = request.path_params["key"]
    if "\ufffd" in key:  # Decoding the path replaces invalid bytes with this character.
        raise invalid("key", "is not valid UTF-8")
    return key


def _parse_shard(request: Request) -> str:
    return request.query_params.get("shard", "")


def _parse_uint64(text: str, field: str) -> int:
    if text.isascii() and text.isdecimal() and len(text) <= _MAX_DIGITS and int(text) <= _MAX_UINT64:
        return int(text)
    raise invalid(field, f"must be an unsigned 64-bit integer, got {truncate(text)!r}")


def _parse_query_int(request: Request, name: str) -> int:
    return _parse_uint64(request.query_params.get(name) or "0", name)


def _check_query(request: Request, *known: str) -> None:
    """Check that `request` has only the query parameters in `known`.

    Unknown parameters are not ignored, because a misspelled TTL would then create a key that never expires.

    Raises:
        CallError: If a parameter is not in `known`.
    """
    for name in request.query_params:
        if name not in known:
            hint = f"valid parameters: {', '.join(known)}" if known else "pass it in the request body"
            raise invalid(truncate(name), f"unknown query parameter; {hint}")


def _is_stale(request: Request) -> bool:
    return request.query_params.get("stale", "false").lower() in ("", "1", "true")


def _parse_expected_version(request: Request) -> int | None:
    """Return the key version that the request's preconditions require, or None if it has none.

    ``If-Match`` gives the version as an entity tag, with or without quotes. Version 0 means that the key must
    not exist, as does ``If-None-Match: *`` (RFC 9110 §13.1.2).
    """
    none_match = request.headers.get("if-none-match")
    if none_match is not None:
        if none_match.strip() != "*":
            raise invalid(
                "if-none-match", f"must be *, got {truncate(none_match)!r}; use if-match for a version"
            )
        return 0

    tag = request.headers.get("if-match")
    if tag is None:
        return None
    version_text = tag.strip().removeprefix('"').removesuffix('"')
    return _parse_uint64(version_text, "if-match")


def _fill(rpc_request: pb.SetKeyRequest, body: bytes) -> None:
    """Copy the value, TTL and lease from a JSON body into `rpc_request`.

    Raises:
        CallError: If the body is invalid. The error names the field.
    """
    values = count()

    def on_value() -> None:
        """Abort parsing as soon as the body has more values than a valid request can have."""
        if next(values) > len(_FIELDS):
            raise malformed(f"too many values in the request body; valid fields: {', '.join(_FIELDS)}")

    provided = read_json(body, on_value)
    if not isinstance(provided, dict):
        raise malformed('the request body must be a JSON object, such as {"value": "1"}')
    for name in provided:
        if name not in _FIELDS:
            hint = did_you_mean(name, _FIELDS)
            raise invalid(truncate(name), f"unknown field; {hint}" if hint else "unknown field")

    if ("value" in provided) == ("value_base64" in provided):
        raise invalid("value", "specify exactly one of value (a string) and value_base64 (binary data)")
    for name in ("value", "value_base64", "lease"):
        _check_string(name, provided.get(name, ""))

    if "value" in provided:
        rpc_request.value = provided["value"].encode()
    else:
        try:
            rpc_request.value = b64decode(provided["value_base64"], validate=True)
        except ValueError:
            raise invalid("value_base64", "is not valid base64") from None
    rpc_request.lease = provided.get("lease", "")

    ttl_ms = provided.get("ttl_ms", 0)
    if not isinstance(ttl_ms, int | str) or isinstance(ttl_ms, bool):
        raise invalid("ttl_ms", "must be an integer")
    rpc_request.ttl_ms = _parse_uint64(str(ttl_ms), "ttl_ms")


def _check_string(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise invalid(name, f"must be a string, got {truncate(json.dumps(value))}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise invalid(name, "contains an unpaired UTF-16 surrogate") from None


def _encode_value(value: bytes) -> dict[str, object]:
    """Return a JSON object for a stored value: ``value`` if it is valid UTF-8, or ``value_base64``
    otherwise.
    """
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}


def _encode_key(key: pb.Key) -> dict[str, object]:
    encoded: dict[str, object] = {"key": key.key, **_encode_value(key.value), "version": key.version}
    if key.lease:
        encoded["lease"] = key.lease
    if key.ttl_ms:
        encoded["ttl_ms"] = key.ttl_ms
    return encoded


def _json_response(
    content: Mapping[str, object], headers: Mapping[str, str] = MappingProxyType({})
) -> Response:
    return Response(
        json.dumps(content, ensure_ascii=False), headers={**_HEADERS, **headers}, media_type=CONTENT_TYPE
    )
