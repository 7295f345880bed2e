"""An ASGI application that describes the requests that it receives."""

from h2rpc.asgi import Receive, Scope, Send


async def describe_request(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond with the request's properties and body, as the ASGI application sees them."""
    body = b""
    while (event := await receive())["type"] == "http.request":
        body += event["body"]
        if not event["more_body"]:
            break
    hosts = [value for name, value in scope["headers"] if name == b"host"]
    tls = scope["extensions"].get("tls", {}).get("client_cert_name")
    request_fields = (
        scope["method"],
        scope["path"],
        scope["query_string"],
        hosts,
        body,
        scope["scheme"],
        tls,
    )
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": repr(request_fields).encode()})
