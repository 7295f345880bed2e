"""The REST API of the key-value store: ``/v1/kv/KEY``, ``/v1/kv?prefix=`` and ``/v1/watch``.

Each request maps to one call of the `KeyValue` service, with the same permissions, metrics and errors.
Watches are sent as server-sent events.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from binascii import Error as NotBase64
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
from z4sql.rpc.errors import CallError, invalid, malformed, truncate
from z4sql.rpc.methods import LocalCall, Methods
from z4sql.services.kv import KEY_CHANGED
from z4sql.web.bodies import Bodies
from z4sql.web.gateway import CONTENT_TYPE, error_response, is_json, timeout_of, while_connected
from z4sql.web.json_messages import did_you_mean, read_json

RAW: Final = "application/octet-stream"
_BODY_BYTES_MAX: Final = 7 << 20
"""Maximum request body size. It fits the largest value with every character escaped, plus the other
fields.
"""
_FIELDS: Final = ("value", "value_base64", "ttl_ms", "lease")
_UINT32_MAX: Final = (1 << 32) - 1
_UINT64_MAX: Final = (1 << 64) - 1
_DIGITS_MAX: Final = 20
_PARTS: Final = 3
"""Number of dash-separated parts in an event ID."""
_HEADERS: Final = {"cache-control": "no-store", "x-content-type-options": "nosniff"}


class KeyPages:
    """Translates REST requests for keys into calls of the RPC handlers in `methods`."""

    def __init__(self, methods: Methods, bodies: Bodies) -> None:
        self._methods = methods
        self._bodies = bodies

    def routes(self) -> list[Route]:
        return [
            Route("/v1/kv", self._list),
            Route("/v1/kv/{key:path}", self._get, methods=["GET"]),
            Route("/v1/kv/{key:path}", self._set, methods=["PUT"]),
            Route("/v1/kv/{key:path}", self._delete, methods=["DELETE"]),
            Route("/v1/watch", _WatchPage(self._methods), methods=["GET"]),
        ]

    async def _list(self, request: Request) -> Response:
        try:
            self._admit(Rpc.LIST_KEYS, request)
            _check_query(request, "prefix", "after", "limit", "stale", "shard")
            asked = pb.ListKeysRequest(
                prefix=request.query_params.get("prefix", ""),
                after=request.query_params.get("after", ""),
                limit=min(_number(request, "limit"), _UINT32_MAX),
                stale=_is_stale(request),
                shard=_shard_of(request),
            )
            found = pb.ListKeysResponse.FromString(
                await self._call(Rpc.LIST_KEYS, request, asked.SerializeToString())
            )
        except CallError as error:
            return error_response(error)
        return _json({"keys": [_shown(key) for key in found.keys], "more": found.more, "index": found.index})

    async def _get(self, request: Request) -> Response:
        try:
            self._admit(Rpc.GET_KEY, request)
            _check_query(request, "stale", "shard")
            asked = pb.GetKeyRequest(key=_key_of(request), stale=_is_stale(request), shard=_shard_of(request))
            found = pb.Key.FromString(await self._call(Rpc.GET_KEY, request, asked.SerializeToString()))
        except CallError as error:
            return error_response(error)
        tag = {"etag": f'"{found.version}"'}
        if RAW in request.headers.get("accept", ""):
            return Response(found.value, headers={**_HEADERS, **tag}, media_type=RAW)
        return _json(_shown(found), tag)

    async def _set(self, request: Request) -> Response:
        kind = request.headers.get("content-type", "")
        if not (is_json(kind) or kind == RAW):
            problem = invalid("content-type", f"must be {CONTENT_TYPE}, or {RAW} for a bare value")
            return error_response(problem, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
        try:
            self._admit(Rpc.SET_KEY, request)
            _check_query(request, "shard", *(("ttl_ms", "lease") if kind == RAW else ()))
            if (packing := request.headers.get("content-encoding", "identity")) != "identity":
                raise invalid("content-encoding", f"must be identity here, is {truncate(packing)!r}")
            asked = pb.SetKeyRequest(
                key=_key_of(request), expected_version=_expected(request), shard=_shard_of(request)
            )
            async with self._bodies.read(request, _BODY_BYTES_MAX) as body:
                if kind == RAW:
                    asked.value = body
                    asked.ttl_ms = _number(request, "ttl_ms")
                    asked.lease = request.query_params.get("lease", "")
                else:
                    _fill(asked, body)
                return await self._written(Rpc.SET_KEY, request, asked.SerializeToString())
        except CallError as error:
            return _refused(error)

    async def _delete(self, request: Request) -> Response:
        try:
            self._admit(Rpc.DELETE_KEY, request)
            _check_query(request, "shard")
            asked = pb.DeleteKeyRequest(
                key=_key_of(request), expected_version=_expected(request), shard=_shard_of(request)
            )
            return await self._written(Rpc.DELETE_KEY, request, asked.SerializeToString())
        except CallError as error:
            return _refused(error)

    def _admit(self, rpc: Rpc, request: Request) -> None:
        """Authorize a request before its body is read, so that an unauthorized client causes no work.

        Raises:
            CallError: If the caller may not call `rpc`.
        """
        self._methods.admit(rpc, *_caller(request))

    async def _written(self, rpc: Rpc, request: Request, data: bytes) -> Response:
        written = pb.WriteKeysResponse.FromString(await self._call(rpc, request, data))
        return _json({"changed": written.changed, "version": written.version, "index": written.index})

    async def _call(self, rpc: Rpc, request: Request, data: bytes) -> bytes:
        metadata, address = _caller(request)
        context = LocalCall(metadata, timeout_of(request.headers), address)
        return await while_connected(request, self._methods.unary_calls[rpc](data, context))


class _WatchPage:
    """The ASGI application that serves ``/v1/watch``."""

    def __init__(self, methods: Methods) -> None:
        self._methods = methods

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            self._methods.admit(Rpc.WATCH_KEYS, *_caller(request))
            events = _Events(request, send, *_watched(request))
        except CallError as error:
            await error_response(error)(scope, receive, send)
            return
        try:
            await while_connected(request, self._methods.stream_calls[Rpc.WATCH_KEYS](events))
        except CallError as error:
            if not events.have_begun:
                await error_response(error)(scope, receive, send)
                return
            # The browser reconnects automatically.
            await events.add(_event("error", {"code": error.code.name.lower(), "message": error.message}))
        await send({"type": "http.response.body"})


def _watched(request: Request) -> tuple[pb.WatchKeysRequest, int]:
    """Parse a watch request, and return it with the newest version that the client has already seen.

    Raises:
        CallError: If a query parameter or the ``Last-Event-ID`` header is invalid.
    """
    _check_query(request, "prefix", "from", "shard")
    last = request.headers.get("last-event-id", "")
    index, version, store = parts if len(parts := last.split("-")) == _PARTS else ("0", "0", "0")
    if last and len(parts) != _PARTS:
        raise invalid("last-event-id", f"must be the id of an event, is {truncate(last)!r}")
    asked = pb.WatchKeysRequest(
        prefix=request.query_params.get("prefix", ""),
        from_index=_whole(index, "last-event-id") if last else _number(request, "from"),
        shard=_shard_of(request),
        store=_whole(store, "last-event-id"),
    )
    return asked, _whole(version, "last-event-id")


class _Events(LocalCall):
    """A call context that sends the responses of a watch as server-sent events, named by kind of change.

    An event ID consists of the log index to resume from, the last version sent, and the store's ID. Events of
    the initial snapshot have no ID, so a browser that is disconnected during the snapshot starts over.
    """

    def __init__(self, request: Request, send: Send, asked: pb.WatchKeysRequest, version: int) -> None:
        """Create the context for the watch `asked`. Changes up to `version` are skipped as already seen."""
        metadata, address = _caller(request)
        super().__init__(metadata, None, address)
        self.have_begun = False
        self._send = send
        self._asked = asked
        self._version = version
        self._goes_on = bool(asked.from_index)

    async def read(self) -> object:
        return self._asked.SerializeToString()

    async def write(self, message: bytes) -> None:
        told = pb.WatchKeysResponse.FromString(message)
        self._asked.store = told.store
        events = "".join(map(self._told, told.changes))
        await self.add(events + f"id: {told.index + 1}-0-{told.store}\n\n" if told.index else events)

    async def add(self, events: str) -> None:
        """Send formatted events to the client, starting the HTTP response on the first call."""
        if not self.have_begun:
            self.have_begun = True
            headers = {**_HEADERS, "content-type": "text/event-stream", "x-accel-buffering": "no"}
            named = [(name.encode(), value.encode()) for name, value in headers.items()]
            await self._send({"type": "http.response.start", "status": HTTPStatus.OK, "headers": named})
        await self._send({"type": "http.response.body", "body": events.encode(), "more_body": True})

    def _told(self, change: pb.KeyChange) -> str:
        match change.kind:
            case "begin":
                self._goes_on, self._version = False, 0
                return _event("begin", {}, "")
            case "ready":
                self._goes_on = True
                return _event("ready", {})
        if change.version <= self._version:
            return ""
        content: dict[str, object] = {"key": change.key, "version": change.version}
        if change.kind == "set":
            content |= _value(change.value)
        known = f"{change.index}-{change.version}-{self._asked.store}"
        return _event(change.kind, content, known if self._goes_on else None)


def _event(kind: str, content: Mapping[str, object], event_id: str | None = None) -> str:
    """Format one event (HTML Standard, "Server-sent events"). An empty ID resets the browser's last ID."""
    named = "" if event_id is None else f"id: {event_id}\n"
    return f"event: {kind}\n{named}data: {json.dumps(content, ensure_ascii=False)}\n\n"


def _caller(request: Request) -> tuple[tuple[tuple[str, str], ...], str]:
    """Return the headers and the client address of `request`, as `LocalCall` expects them."""
    return tuple(request.headers.items()), address_text(request.scope.get("client"))


def _key_of(request: Request) -> str:
    key: str = request.path_params["key"]
    if "\ufffd" in key:
        raise invalid("key", "is not UTF-8")
    return key


def _shard_of(request: Request) -> str:
    return request.query_params.get("shard", "")


def _whole(text: str, field: str) -> int:
    if text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX and int(text) <= _UINT64_MAX:
        return int(text)
    raise invalid(field, f"must be a whole number of up to 64 bits, is {truncate(text)!r}")


def _number(request: Request, name: str) -> int:
    return _whole(request.query_params.get(name) or "0", name)


def _check_query(request: Request, *known: str) -> None:
    """Reject unknown query parameters. Ignoring a misspelled TTL would create a key that never expires.

    Raises:
        CallError: If a parameter is not in `known`.
    """
    for name in request.query_params:
        if name not in known:
            takes = f"known: {', '.join(known)}" if known else "give it in the body"
            raise invalid(truncate(name), f"there is no such parameter here; {takes}")


def _is_stale(request: Request) -> bool:
    return request.query_params.get("stale", "false").lower() in ("", "1", "true")


def _expected(request: Request) -> int | None:
    """Return the key version that the request's preconditions require, or None if it has none.

    ``If-Match`` gives the version as an entity tag, with or without quotes. Version 0 means that the key must
    not exist, as does ``If-None-Match: *`` (RFC 9110 §13.1.2).
    """
    if (absent := request.headers.get("if-none-match")) is not None:
        if absent.strip() != "*":
            raise invalid("if-none-match", f"must be *, is {truncate(absent)!r}; if-match takes a version")
        return 0
    given = request.headers.get("if-match")
    return None if given is None else _whole(given.strip().removeprefix('"').removesuffix('"'), "if-match")


def _fill(asked: pb.SetKeyRequest, body: bytes) -> None:
    """Copy the value, TTL and lease from a JSON body into `asked`.

    Raises:
        CallError: If the body is invalid. The error names the field.
    """
    values = count()

    def on_value() -> None:
        """Abort parsing as soon as the body has more values than a valid request can have."""
        if next(values) > len(_FIELDS):
            raise malformed(f"the request must have no more than {', '.join(_FIELDS)}")

    given = read_json(body, on_value)
    if not isinstance(given, dict):
        raise malformed('the request must be an object, such as {"value": "1"}')
    for name in given:
        if name not in _FIELDS:
            hint = did_you_mean(name, _FIELDS)
            raise invalid(truncate(name), f"there is no such field{hint and f'; {hint}'}")
    if ("value" in given) == ("value_base64" in given):
        raise invalid("value", "is required: text; or value_base64 for other bytes")
    for name in ("value", "value_base64", "lease"):
        _check_text(name, given.get(name, ""))
    try:
        asked.value = (
            b64decode(given["value_base64"], validate=True)
            if "value_base64" in given
            else given["value"].encode()
        )
    except NotBase64:
        raise invalid("value_base64", "is not base64") from None
    asked.lease = given.get("lease", "")
    ttl_ms = given.get("ttl_ms", 0)
    if not isinstance(ttl_ms, int | str) or isinstance(ttl_ms, bool):
        raise invalid("ttl_ms", "must be a whole number")
    asked.ttl_ms = _whole(str(ttl_ms), "ttl_ms")


def _check_text(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise invalid(name, f"must be a text, is {truncate(json.dumps(value))}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise invalid(name, "has half a surrogate pair, which is no text") from None


def _value(value: bytes) -> dict[str, object]:
    """Return `value` under the key ``value`` if it is valid UTF-8, or else under ``value_base64``."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": b64encode(value).decode()}


def _shown(key: pb.Key) -> dict[str, object]:
    shown: dict[str, object] = {"key": key.key, **_value(key.value), "version": key.version}
    ends = {"lease": key.lease, "ttl_ms": key.ttl_ms}
    return shown | {name: value for name, value in ends.items() if value}


def _json(content: Mapping[str, object], headers: Mapping[str, str] = MappingProxyType({})) -> Response:
    return Response(
        json.dumps(content, ensure_ascii=False), headers={**_HEADERS, **headers}, media_type=CONTENT_TYPE
    )


def _refused(error: CallError) -> Response:
    status = HTTPStatus.PRECONDITION_FAILED if error.reason == KEY_CHANGED else None
    return error_response(error, status)
