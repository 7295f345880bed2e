"""Credentials in URLs reach neither the cluster nor the terminal."""

import socket
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.cli.tasks.endpoints import create_endpoint
from z4sql.cli import z4, z4t
from z4sql.client import Client, Retry, Snooze, Task
from z4sql.proto import z4_pb2 as pb
from z4sql.urls import Redactor, strip_credentials, strip_to_origin

ODD = st.text(":/?#@&=%+ '\"\\[],;é1", max_size=4)


@given(ODD, ODD, ODD, st.sampled_from(["s3", "https", "abfss"]), st.booleans(), st.booleans())
def test_no_secret_survives_whatever_characters_it_contains(
    start: str, middle: str, end: str, scheme: str, has_password: bool, has_query: bool
) -> None:
    password = f"us{end}er:{start}SECRET{middle}HIDDEN{end}@" if has_password else ""
    query = f"?region=eu&sig=SIGNED{middle}TOKEN" if has_query else ""
    url = f"{scheme}://{password}bucket/path{query}"
    stripped = strip_credentials(url)
    assert strip_credentials(stripped) == stripped
    for text in (
        stripped,
        strip_to_origin(url),
        Redactor([url]).redact(f"cannot open {url}, {url!r} or {Path(url)}"),
    ):
        assert not any(word in text for word in ("SECRET", "HIDDEN", "SIGNED", "TOKEN")), text


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s3://KEY:SE/CR+ET@b/x", "s3://b/x"),
        (
            "s3://K:S@b/x?endpoint_override=h:9&X-Amz-Signature=1&scheme=http",
            "s3://b/x?endpoint_override=h:9&scheme=http",
        ),
        ("s3://b/x?endpoint_override=u%3Ap%40h", "s3://b/x"),
        ("abfss://container:KEY@account.example/x?sig=1", "abfss://container@account.example/x"),
        ("https://TOKEN@h:8/x#y", "https://h:8/x"),
        ("file:///var/a@b", "file:///var/a@b"),
        ("/var/a:b@c?d", "/var/a:b@c?d"),
    ],
)
def test_stripped_url_still_identifies_the_location(url: str, expected: str) -> None:
    assert strip_credentials(url) == expected


@pytest.mark.parametrize(
    "url", ["s3://KEY:SECRET@b/x?region=a&sig=SIGNED", "https://KEY:a/SECRET 'b@[h/x?t=SIGNED"]
)
def test_commands_do_not_print_credentials_in_errors(
    url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("z4.toml").write_text(f'peer_id = "a"\nhttp_origins = ["https://a.example", "{url}"]')
    Path("up.yaml").write_text(f'settings:\n  http_origins: "{url}"\npeers:\n  a: {{}}')
    for main, arguments in (
        (z4.main, ["archive", "--once", "--to", url]),
        (z4.main, ["archive", "--to", "x", f"--every={url}"]),
        (z4.main, ["push", "n", "--to", f"x{url}"]),
        (z4.main, ["restore", url]),
        (z4.main, ["server", "--peer-id", "a", "--join", f"h:1,{url}"]),
        (z4.main, ["server", "--config", "z4.toml"]),
        (z4.main, ["up", "up.yaml"]),
        (z4t.main, ["-t", url, "status"]),
        (z4t.main, ["backup", "verify", url]),
        (z4t.main, ["produce", url]),
        (z4t.main, ["status", url]),
    ):
        try:
            code = main(arguments)
        except SystemExit as ended:
            code = ended.code
        printed = "".join(capsys.readouterr()).upper()
        assert code and printed and "SECRET" not in printed and "SIGNED" not in printed, (arguments, printed)
    with pytest.raises(ValueError, match="endpoints") as raised:
        Client([url])
    assert "SECRET" not in str(raised.value)


@pytest.mark.parametrize("start", ["htps://h", "h", "https://[h", "https://h:port"])
def test_push_does_not_print_an_invalid_url(start: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        z4.main(["push", "n", "--to", f"{start}/services/SECRET"])
    printed = capsys.readouterr().err
    assert "--to" in printed and "SECRET" not in printed


def test_push_prints_only_the_origin_of_an_unreachable_endpoint(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as failing:
        failing.bind(("127.0.0.1", 0))
        origin, now = f"http://127.0.0.1:{failing.getsockname()[1]}", datetime.now(UTC)
        with pytest.raises(Snooze) as raised:
            create_endpoint(f"{origin}/services/SECRET").post(
                Task._from_message(pb.Task(id="a", deliver_at=now, created_at=now))
            )
    printed = capsys.readouterr().err
    assert origin in printed and "SECRET" not in f"{printed}{raised.value}"


@pytest.mark.parametrize("token", ["SECRET\nSECRET", "SECRET\u00e9"])
def test_invalid_token_is_a_usage_error_that_does_not_quote_it(
    token: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("Z4_TOKEN", token)
    assert z4t.main(["-t", "127.0.0.1:1", "--timeout", "1s", "status"]) == 2
    assert "SECRET" not in capsys.readouterr().err
    with pytest.raises(ValueError, match="token"):
        Client(["127.0.0.1:1"], token=token)


@pytest.mark.parametrize("status", [302, 404])
@pytest.mark.parametrize("path", ["/hook?key=SIGNED", "/T1/B2/SIGNED", "/bot1:SIGNED-0123456789/send"])
def test_push_does_not_store_credentials_that_the_endpoint_echoes(status: int, path: str) -> None:
    class Echo(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.send_response(status)
            self.send_header("location", f"/login{self.path.partition('?')[0]}/?next=OTHER")
            self.end_headers()
            self.wfile.write(
                f"cannot POST {self.path}: unknown {'bot1:SIGNED-0123456789' * ('bot' in path)}".encode()
            )

    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.handle_request).start()
        endpoint = create_endpoint(f"http://127.0.0.1:{server.server_port}{path}")
        now = datetime.now(UTC)
        with pytest.raises(Retry) as raised:
            endpoint.post(Task._from_message(pb.Task(id="a", deliver_at=now, created_at=now)))
    assert f"HTTP {status}: " in str(raised.value)
    assert "SIGNED" not in str(raised.value) and "OTHER" not in str(raised.value)
