"""Tests that each reader of a user's file accepts it as editors save it, or names the file and the cause."""

import codecs

import pytest

from tests.cli.runner import run_cli
from z4sql.access.certificates import create_certificates
from z4sql.access.tls import TlsFiles, server_context
from z4sql.access.users import AccessFileError, add_to_file, password_hashes, read_directory
from z4sql.cli import users
from z4sql.cli.base.errors import CommandError
from z4sql.cli.dev import up
from z4sql.cli.tasks import push
from z4sql.client import TokenFile
from z4sql.client.access import Tls, read_tls_files
from z4sql.server.config import ConfigError, load


def read_token(path):
    return str(TokenFile(path))


def read_users(path):
    add_to_file(path, "bob", {})
    return sorted(read_directory(path).users)


def read_settings(path):
    return load({"config": path}, {}).peer_id


def read_cluster_file(path):
    return list(up.read(path).peers)


def read_tasks(path):
    result = run_cli("z4t", "produce", path, "--dry-run")
    if result.returncode:
        assert result.stdout.startswith("0 tasks")
        raise CommandError(result.stderr)
    return result.stdout


READERS = [
    (read_token, "z4_secret\n", "z4_secret"),
    (read_users, '[users."zoë"]\nroles = ["read"]\n', ["bob", "zoë"]),
    (read_settings, '# Zoë\npeer_id = "first"\n', "first"),
    (read_cluster_file, "# Zoë's cluster\npeers:\n  first:\n", ["first"]),
    (push._read_lines, "whsec_abc\nwhsec_def\n", ["whsec_abc", "whsec_def"]),
    (read_tasks, "\n" + '{"namespace": "mail", "payload": "Łódź"}\n' * 3, "3 tasks would be created\n"),
]


@pytest.mark.parametrize(("read", "text", "expected"), READERS)
def test_file_from_windows_gives_the_same_result(tmp_path, read, text, expected):
    path = tmp_path / "file"
    path.write_text(text, encoding="utf-8-sig", newline="\r\n")
    assert read(path) == expected


@pytest.mark.parametrize(("read", "text", "_expected"), READERS)
def test_utf_16_file_is_rejected_with_its_name(tmp_path, read, text, _expected):
    path = tmp_path / "file"
    path.write_text(text, encoding="utf-16", newline="\r\n")
    with pytest.raises(
        (OSError, AccessFileError, CommandError, ConfigError, up.FileError), match="UTF-8"
    ) as raised:
        read(path)
    assert str(path) in str(raised.value)


def test_indented_json_is_rejected_with_the_expected_format(tmp_path):
    path = tmp_path / "tasks.json"
    path.write_text('[\n  {\n    "namespace": "mail"\n  }\n]\n')
    with pytest.raises(CommandError, match="one UTF-8 object per line"):
        read_tasks(path)


def add_password(content):
    return run_cli("z4", "user", "add", "ada", "--password", stdin_bytes=content)


@pytest.mark.parametrize("template", ["{}", "{}\n", "{}\r\n", "\ufeff{}\r\n\r\n"])
def test_password_loses_only_the_mark_and_its_line_end(template, monkeypatch):
    passwords = []
    monkeypatch.setattr(
        users, "password_hashes", lambda text: passwords.append(text) or password_hashes(text)
    )
    assert add_password(template.format(" Zoë's secret\t ").encode()).returncode == 0
    assert passwords == [" Zoë's secret\t "]


@pytest.mark.parametrize(("text", "encoding"), [("Zoë", "cp1252"), ("Zoe", "utf-16"), ("Zoe", "utf-16-le")])
def test_password_in_another_encoding_is_rejected(text, encoding):
    result = add_password(f"{text}\r\n".encode(encoding))
    assert (result.returncode, result.stdout) == (2, "") and "UTF-8" in result.stderr


def test_pem_files_lose_only_their_byte_order_marks(tmp_path):
    create_certificates(tmp_path, ["peer1"], ["localhost"])
    tls = Tls(tmp_path / "ca.crt", tmp_path / "peer1.crt", tmp_path / "peer1.key")
    clean = read_tls_files(tls)

    for path in (tls.ca_file, tls.certificate_file, tls.key_file):
        path.write_bytes(codecs.BOM_UTF8 + path.read_bytes())
    assert read_tls_files(tls) == clean


@pytest.mark.parametrize("name", ["peer1.crt", "peer1.key", "ca.crt"])
def test_peer_names_a_pem_file_in_utf_16(tmp_path, name):
    create_certificates(tmp_path, ["peer1"], ["localhost"])
    path = tmp_path / name
    path.write_text(path.read_text(), encoding="utf-16")

    with pytest.raises(OSError, match=f"{name} .*UTF-8"):
        server_context(TlsFiles(tmp_path / "peer1.crt", tmp_path / "peer1.key", tmp_path / "ca.crt"))
