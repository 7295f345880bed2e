"""Tests for settings in the format of systemd's ``EnvironmentFile``."""

from pathlib import Path

import pytest

from z4sql.server.config import ConfigError, data_directories, load


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_file_sets_the_same_values_as_the_environment(tmp_path, line_end, encoding):
    lines = [
        "Z4_PEER_ID=peer1",
        "# Z4_TAGS=reader",
        "",
        '  Z4_DB_DATA_DIR = "/my data/db" ',
        "Z4_PEER_DATA_DIR='/$log#1'",
        "Z4_TAGS=",
        "Z4_ENDPOINT=peer1:6355",
        'OTHER="$HOME"',
        "export LANG=C",
    ]
    file = tmp_path / "z4.env"
    file.write_bytes(line_end.join(lines).encode(encoding))

    environment = {"Z4_PEER_ID": "peer1", "Z4_DB_DATA_DIR": "/my data/db", "Z4_PEER_DATA_DIR": "/$log#1"}
    assert load({"config": file}, {}) == load({}, environment)
    assert data_directories({"config": file}, {}) == (Path("/my data/db"), Path("/$log#1"))


def test_suffix_may_have_capitals(tmp_path):
    file = tmp_path / "Z4.ENV"
    file.write_text("Z4_DB_DATA_DIR=/db\nZ4_PEER_DATA_DIR=/log\n")
    assert data_directories({"config": file}, {}) == (Path("/db"), Path("/log"))


def test_error_explains_that_another_suffix_means_toml(tmp_path):
    file = tmp_path / "z4.env.production"
    file.write_text("Z4_PEER_ID=peer1\n")
    with pytest.raises(ConfigError, match=r"invalid TOML: .* ends in \.env"):
        load({"config": file}, {})


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("export Z4_DB_DATA_DIR=/db", "line 2: remove the word export"),
        ("Z4_DB_DATA_DIR=~/db", "a leading ~"),
        ("Z4_DB_DATA_DIR=/db # the state", "line 2"),
        ("Z4_DB_DATA_DIR=$HOME/db", "line 2"),
        ('Z4_DB_DATA_DIR="/db', "line 2"),
        ("Z4_DB_DATA_DIR /db", "line 2"),
        ("Z4_DB_DATADIR=/db", "did you mean 'db_data_dir'"),
    ],
)
def test_line_without_one_reading_is_an_error(tmp_path, line, cause):
    file = tmp_path / "z4.env"
    file.write_text(f"Z4_PEER_ID=peer1\n{line}\n")
    with pytest.raises(ConfigError, match=f"z4.env: .*{cause}"):
        data_directories({"config": file}, {})
