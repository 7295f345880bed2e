"""Tests which credentials reach an S3-compatible store that holds a Delta Lake table."""

import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.system

PROGRAM = "import sys; from z4sql.archive.delta import open_table; open_table(sys.argv[1])"
"""The library reads and changes its process's environment, so it runs in a separate one."""


class DenyingHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.authorizations.append(self.headers.get("authorization", ""))
        self.send_response_only(403)
        self.send_header("content-length", "0")
        self.end_headers()

    do_HEAD = do_PUT = do_GET  # noqa: N815


@pytest.mark.parametrize(("user", "key"), [("", "from-file"), ("from-url:secret@", "from-url")])
def test_credentials_come_from_the_file_unless_the_url_has_some(tmp_path, user, key):
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id = from-file\naws_secret_access_key = secret\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), DenyingHandler) as server:
        server.authorizations = []
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        url = f"http://127.0.0.1:{server.server_port}"

        # The library has two clients for instance metadata, and neither may contact the real service.
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(tmp_path),
            "AWS_SHARED_CREDENTIALS_FILE": str(file),
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": url,
            "AWS_METADATA_ENDPOINT": url,
        }
        location = f"s3://{user}bucket/tasks?endpoint_override={url}&region=us-east-1"
        try:
            command = [sys.executable, "-c", PROGRAM, location]
            subprocess.run(command, env=environment, capture_output=True, timeout=HANG_TIMEOUT_S)
        finally:
            server.shutdown()

    assert server.authorizations
    assert all(f"Credential={key}/" in header for header in server.authorizations)
