"""The access file: parsing, reloading, grants, and the command that edits it."""

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from tests.access.access_files import CONTENT, TOKEN, replace_file
from z4sql.access.users import (
    PEER,
    AccessFileError,
    Grant,
    UserRole,
    UserStore,
    password_hashes,
    read_directory,
    token_hash,
)
from z4sql.cli import z4


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "access.toml"
    path.write_text(CONTENT)
    return path


def test_access_file_defines_roles_and_namespaces(file: Path) -> None:
    users = read_directory(file).users
    mailer = users["mailer"]
    assert mailer.can_access(UserRole.PRODUCE, "welcome_emails")
    assert mailer.can_access(UserRole.CONSUME, "billing")
    assert not mailer.can_access(UserRole.PRODUCE, "billing2")
    assert not mailer.can_access(UserRole.READ, "billing")
    assert users["grafana"].can_access(UserRole.READ, "anything")
    assert users["grafana"].max_connections == 3


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('roles = ["reed"]', "users.x.roles: unknown role 'reed'"),
        ('roles = "read"', "users.x.roles: must be a list"),
        ('namespaces = ["a*b"]', "users.x.namespaces: invalid pattern 'a*b'"),
        ('passwords = ["secret"]', "users.x.passwords"),
        ('tokens = ["00"]', "users.x.tokens"),
        ("max_connections = -1", "users.x.max_connections"),
        ('rolls = ["read"]', "users.x.rolls: unknown key"),
    ],
)
def test_invalid_line_is_rejected_with_its_key(tmp_path: Path, line: str, named: str) -> None:
    path = tmp_path / "access.toml"
    path.write_text(f"[users.x]\n{line}\n")
    with pytest.raises(AccessFileError, match=named.replace("*", r"\*")):
        read_directory(path)


def test_valid_file_is_reloaded_and_invalid_one_is_ignored(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    user_store = UserStore(file)
    assert user_store.by_token(TOKEN) is not None
    for broken in ("nonsense", ""):
        replace_file(file, broken)
        assert user_store.by_token(TOKEN) is not None
    replace_file(file, "[users.other]\n")
    assert user_store.by_token(TOKEN) is None
    assert user_store.by_name("other") is not None


def test_file_is_reloaded_when_only_its_ctime_changes(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("z4sql.access.users._POLL_S", 0.0)
    user_store, text = UserStore(file), "[users.other]\n"
    replace_file(file, "x" * len(text))
    assert user_store.by_name("other") is None
    _rewrite_in_place(file, text)
    assert user_store.by_name("other") is not None


def _rewrite_in_place(file: Path, text: str) -> None:
    """Rewrite a file without changing its size or modification time, to look like a `chmod`."""
    before = file.stat()
    # Repeat, because file timestamps have a coarse resolution.
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_text(text)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (file.stat().st_size, file.stat().st_mtime_ns) == (before.st_size, before.st_mtime_ns)


@pytest.mark.parametrize("line", ["", 'peer_token = ""', "peer_token = []", 'peer_token = ["", "a"]'])
def test_empty_peer_token_authenticates_no_caller(tmp_path: Path, line: str) -> None:
    path = tmp_path / "access.toml"
    path.write_text(f'{line}\n[users.x]\nroles = ["read"]\n')
    assert UserStore(path).by_token("") is None


def test_peers_authenticate_each_other_during_token_rotation(tmp_path: Path) -> None:
    lines = ('"old"', '["old", "new"]', '["new", "old"]', '"new"')
    user_stores = []
    for number, line in enumerate(lines):
        path = tmp_path / f"{number}.toml"
        path.write_text(f"peer_token = {line}\n")
        user_stores.append(UserStore(path))
    for before, after in pairwise(user_stores):
        assert after.by_token(before.peer_tokens[0]) is PEER
        assert before.by_token(after.peer_tokens[0]) is PEER
    assert user_stores[3].by_token("old") is None
    path.write_text("peer_token = [1]\n")
    with pytest.raises(AccessFileError, match="peer_token"):
        read_directory(path)


def test_only_the_exact_password_or_token_is_accepted(file: Path) -> None:
    users = UserStore(file)
    assert users.token_for("grafana", "Secret") is None
    for token, name in ((TOKEN, "mailer"), (users.token_for("grafana", "secret"), "grafana")):
        assert users.by_token(token).name == name
        for wrong in ("", token[:-1], f"{token}x", token_hash(token).hex()):
            assert users.by_token(wrong) is None


def test_prefix_grant_allows_only_matching_namespaces() -> None:
    grant = Grant(("a_*",))
    assert [grant.allows(name) for name in ("a_", "a_b", "a", "b_a_")] == [True, True, False, False]
    assert not PEER.restricted


def test_z4_access_prints_valid_access_file_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import io

    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"s3cret\n")))
    arguments = ["user", "add", "who", "--role", "read", "--namespace", "a_*", "--password", "--token"]
    assert z4.main(arguments) == 0
    captured = capsys.readouterr()
    path = tmp_path / "access.toml"
    path.write_text(captured.out)
    token = captured.err.strip().rsplit(" ", 1)[1]
    user = UserStore(path).by_token(token)
    assert user is not None
    assert user.passwords == (password_hashes("s3cret"),)
    assert "s3cret" not in captured.out + captured.err
    assert token not in captured.out


@pytest.mark.system
def test_adding_tokens_to_user_preserves_access_file(tmp_path: Path) -> None:
    """The access file stays valid when more tokens are added for a user that already exists.

    If the command appended a second TOML table for the same user, no peer could start with the file.
    """
    path = tmp_path / "access.toml"
    path.write_text('peer_token = "secret"  # of all peers\n')

    def access(*words: str, code: int = 0) -> str:
        with path.open("a") as appended:
            command = [sys.executable, "-m", "z4sql.cli.z4", "user", "add", *words]
            done = subprocess.run(command, stdout=appended, stderr=subprocess.PIPE, text=True, check=False)
        assert done.returncode == code, done.stderr
        return done.stderr.strip()

    tokens = [access("mailer", "--role", "produce", "--token").rsplit(" ", 1)[1]]
    whole = path.read_text()
    failure = access("mailer", "--token", code=2)
    assert path.read_text() == whole
    remedy = failure.rpartition("z4 user add ")[2].split()
    tokens.append(access(*remedy).rsplit(" ", 1)[1])
    owner = os.getuid() or 1234
    os.chown(path, owner, -1)
    reported = access("new.one", "--token", "--file", str(path))
    assert "added user new.one" in reported and "read permission on all" in reported, (
        "a misspelled name is reported"
    )
    tokens.append(reported.rsplit(" ", 1)[1])
    assert path.stat().st_uid == owner, "the file is no longer readable"
    user_store = UserStore(path)
    assert [user.name for token in tokens if (user := user_store.by_token(token))] == [
        "mailer",
        "mailer",
        "new.one",
    ]
    mailer = user_store.by_name("mailer")
    assert mailer is not None and mailer.roles == {UserRole.PRODUCE}
    assert path.read_text().startswith('peer_token = "secret"  # of all peers\n')
    path.write_text("[users.a]\n[users.a]\n")
    assert "nothing was changed" in access("a", "--token", "--file", str(path), code=1)
    assert path.read_text() == "[users.a]\n[users.a]\n"


def test_empty_password_is_rejected_and_repr_hides_hashes() -> None:
    with pytest.raises(ValueError, match="empty"):
        password_hashes("")
    assert "sha2" not in repr(password_hashes("x"))


def test_only_a_new_access_file_gets_a_peer_token(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def add(name: str, user: str) -> tuple[tuple[str, ...], str]:
        assert z4.main(["user", "add", user, "--role", "read", "--file", str(tmp_path / name)]) == 0
        return UserStore(tmp_path / name).peer_tokens, "".join(capsys.readouterr())

    (token,), output = add("new.toml", "ada")
    assert "Copy this file to every peer" in output and token not in output
    assert (tmp_path / "new.toml").stat().st_mode & 0o777 == 0o600
    assert add("new.toml", "bob") == ((token,), "")
    assert add("other.toml", "ada")[0] != (token,)

    (tmp_path / "old.toml").write_text('[users.ada]\nroles = ["read"]\n')
    assert add("old.toml", "bob") == ((), "")


def test_token_file_is_private_and_exists_only_if_its_token_was_added(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, file, link = (tmp_path / name for name in ("access.toml", "shop.token", "link"))

    def add(target: Path) -> int:
        return z4.main(["user", "add", "shop", "--token-file", str(target), "--file", str(path)])

    path.write_text("[invalid")
    assert add(file) == 1 and not file.exists()
    path.unlink()
    assert add(file) == 0 and file.stat().st_mode & 0o777 == 0o600
    token, users = file.read_text().strip(), path.read_text()
    assert UserStore(path).by_token(token).name == "shop"
    link.symlink_to(tmp_path / "stolen")
    assert [add(target) for target in (file, path, link, tmp_path / "missing" / "token")] == [1] * 4
    assert (file.read_text().strip(), path.read_text(), link.exists()) == (token, users, False)
    assert token not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "text",
    [
        "peer_token = SECRET",
        'peer_token = "SECRET',
        'peer_token = ["SECRET", 1]',
        'peer_tokens = "SECRET"',
        '[users.x]\npasswords = ["SECRET"]',
        '[users.x]\npasswords = ["SECRET:SECRET"]',
        '[users.x]\npassword = "SECRET"',
        '[users.x]\ntokens = "SECRET"',
        '[users.x]\ntokens = ["SECRET"]',
    ],
)
def test_error_does_not_quote_a_secret(tmp_path: Path, text: str) -> None:
    path = tmp_path / "access.toml"
    path.write_text(text.replace("SECRET", TOKEN))
    with pytest.raises(AccessFileError) as raised:
        read_directory(path)
    assert TOKEN not in str(raised.value)
