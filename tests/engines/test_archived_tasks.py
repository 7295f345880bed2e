"""Tests the table ``archived_tasks`` with an archive on an S3-compatible server."""

from collections.abc import Iterator
from pathlib import Path

import pymysql
import pytest

from tests.engines.servers import ACCESS_KEY, PREFIX, SECRET_KEY, run_s3
from tests.sql_queries import query
from tests.system.support.archives import BOUNDS, check_archived_tasks, start_peer

pytestmark = [pytest.mark.client, pytest.mark.skipif(not PREFIX.is_dir(), reason="needs `make test-engines`")]


@pytest.fixture(scope="module")
def s3_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with run_s3(tmp_path_factory.mktemp("s3")) as address:
        yield address


@pytest.mark.parametrize("kind", ["delta", "parquet"])
def test_archive_in_s3_is_served_without_logging_credentials(
    kind: str, s3_address: str, tmp_path: Path
) -> None:
    options = f"endpoint_override={s3_address}&scheme=http&region=us-east-1"
    location = f"s3://{ACCESS_KEY}:{SECRET_KEY}@company/{kind}?{options}"
    with start_peer(tmp_path, location) as peer:
        with pytest.raises(pymysql.Error) as raised:
            query(peer.ports.sql, f"SELECT id FROM archived_tasks WHERE {BOUNDS}")
        assert raised.value.args[0] == 1030, "the archive does not exist yet"
        check_archived_tasks(peer, location, kind)
    log = peer.log.read_text()
    assert "archive_read_failed" in log and SECRET_KEY not in log
