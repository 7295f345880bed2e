"""Splits the result of a list RPC into pages."""

from collections.abc import Callable, Iterable
from typing import Final

from google.protobuf.message import Message

from z4sql.fairness.time_slices import TimeSliced
from z4sql.server.rpc.errors import invalid
from z4sql.tasks.reading.reader import PAGE_BYTES

PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 1_000


def page_limit(page_size: int, default: int = PAGE_SIZE) -> int:
    """Return the maximum number of items in a page, given the ``page_size`` of a request.

    Raises:
        CallError: INVALID_ARGUMENT if `page_size` exceeds `MAX_PAGE_SIZE`.
    """
    if page_size > MAX_PAGE_SIZE:
        raise invalid("page_size", f"must not exceed {MAX_PAGE_SIZE}")
    return page_size or default


async def build_page[T, M: Message](
    items: Iterable[T], limit: int, to_message: Callable[[T], M | None], to_token: Callable[[T], str]
) -> tuple[list[M], str]:
    """Convert items to messages until a page has `limit` messages or `PAGE_BYTES` bytes.

    Args:
        items: The items that follow the request's page token, in order.
        limit: The result of `page_limit`.
        to_message: Converts an item. It returns None to omit one, for example if the caller may not see it.
        to_token: Returns the page token that continues after an item.

    Returns:
        The messages, and the token of the next page. The token is empty if this is the last page.
    """
    messages: list[M] = []
    size_bytes = 0
    token = ""
    async for item in TimeSliced(items):
        message = to_message(item)
        if message is None:
            continue

        # A full page is returned only once another item is found, so that the last page has no token.
        if len(messages) == limit or size_bytes >= PAGE_BYTES:
            return messages, token

        messages.append(message)
        size_bytes += message.ByteSize()
        token = to_token(item)
    return messages, ""
