"""A stub peer for the tests of administrative commands."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from z4sql.proto import z4_pb2 as pb


@contextmanager
def responding(info: pb.ClusterInfo, *, slow_s: float = 0, **methods: bytes | str) -> Iterator[str]:
    """Run a stub peer that reports `info`, and yield its address.

    A method responds with its bytes, or with an internal error that has its text. Any other call closes the
    connection, after which the stub fails every call, like a peer that has crashed. `methods` do not
    respond to a call whose timeout is less than `slow_s`.
    """
    crashed = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            method = self.path.rpartition("/")[2]
            if method in methods and int(self.headers["connect-timeout-ms"]) < slow_s * 1_000:
                self.rfile.read()  # Wait until the client disconnects.
                return
            body = {
                "GetClusterId": pb.ClusterId(cluster_id=info.cluster_id).SerializeToString(),
                "GetClusterInfo": info.SerializeToString(),
                **methods,
            }.get(method)
            if body is None or crashed.is_set():
                crashed.set()
                return
            self.send_response(200 if isinstance(body, bytes) else 500)
            self.end_headers()
            if isinstance(body, str):
                body = json.dumps({"code": "internal", "reason": "INTERNAL", "message": body}).encode()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
