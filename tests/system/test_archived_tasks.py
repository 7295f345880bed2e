"""Tests that SQL clients of a real peer can query the tasks that ``z4 archive`` wrote.

The tests also check that a query cannot read a file directly by its path.
"""

from pathlib import Path

import pymysql
import pytest

from tests.sql_queries import query
from tests.system.support.archives import check_archived_tasks, start_peer

pytestmark = [pytest.mark.system, pytest.mark.expensive]


@pytest.mark.parametrize("kind", ["delta", "parquet"])
def test_archived_rows_equal_live_rows_and_files_stay_unreachable(kind: str, tmp_path: Path) -> None:
    location = str(tmp_path / "archive")
    with start_peer(tmp_path, location) as peer:
        check_archived_tasks(peer, location, kind)
        file = next(Path(location).glob("**/day=*/*.parquet"))
        for source in (f"read_parquet('{file}')", f"`{file}`", f"'{file}'"):
            with pytest.raises(pymysql.Error):
                query(peer.ports.sql, f"SELECT * FROM {source}")
