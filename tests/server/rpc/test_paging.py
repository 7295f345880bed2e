"""Pages return every visible item once, are bounded, and do not block the event loop."""

import asyncio
import time

import pytest

from z4sql.fairness.time_slices import SLICE_S
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.paging import build_page
from z4sql.tasks.reading.reader import PAGE_BYTES


@pytest.mark.parametrize(
    ("limit", "value_bytes", "sizes"),
    [(4, 0, [4, 2]), (3, 0, [3, 3]), (6, 0, [6]), (6, PAGE_BYTES // 2, [2, 2, 2])],
)
async def test_pages_contain_each_visible_item_once(limit: int, value_bytes: int, sizes: list[int]) -> None:
    def to_message(name: str) -> pb.Key | None:
        return None if name in "adi" else pb.Key(key=name, value=bytes(value_bytes))

    pages, token = [], ""
    while token or not pages:
        page, token = await build_page([name for name in "abcdefghi" if name > token], limit, to_message, str)
        pages.append(page)
    assert [len(page) for page in pages] == sizes
    assert "".join(item.key for page in pages for item in page) == "bcefgh"


async def test_other_work_runs_while_hidden_items_are_skipped() -> None:
    events: list[str] = []

    def hide(name: str) -> None:
        events.append(name)
        time.sleep(SLICE_S)

    asyncio.get_running_loop().call_soon(events.append, "other")
    assert await build_page("ab", 1, hide, str) == ([], "")
    assert events.index("other") < events.index("b")
