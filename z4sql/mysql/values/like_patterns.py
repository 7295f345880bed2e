"""Matches LIKE patterns in Python, in short steps between which the query can be canceled.

One regular expression with ``.*`` for each ``%`` could backtrack for an exponential time. It would hold the
GIL throughout, and so stop every connection of the SQL process.
"""

from __future__ import annotations

import re
from typing import Final

from z4sql.mysql.memory import require_running

_COMPARISONS_PER_STEP: Final = 1 << 20


class _Segment:
    """A part of a pattern that contains no ``%``, and therefore matches exactly `length` characters."""

    def __init__(self, characters: list[str], *, is_anchored: bool = True) -> None:
        require_running()
        self.length = len(characters)
        self._step = 1 if is_anchored else max(1, _COMPARISONS_PER_STEP // self.length)
        # `Pattern.search` would also try every position at which the segment no longer fits.
        self.expression = re.compile(f".{{0,{self._step - 1}}}?" + "".join(characters), re.DOTALL)

    def search(self, text: str, start: int, end: int) -> re.Match[str] | None:
        """Return a match that ends where the first occurrence within ``text[start:end]`` ends."""
        for at in range(start, end - self.length + 1, self._step):
            require_running()
            if found := self.expression.match(text, at, end):
                return found
        return None


class LikePattern:
    """A compiled, case-sensitive LIKE pattern.

    Args:
        pattern: The pattern, in which ``%`` matches any string and ``_`` matches any character.
        escape: The character that makes the next one a literal.
    """

    def __init__(self, pattern: str, escape: str) -> None:
        parts: list[list[str]] = [[]]
        for escaped, plain in re.findall(rf"{re.escape(escape)}(.)|(.)", pattern, re.DOTALL):
            if plain == "%":
                parts.append([])
            else:
                parts[-1].append("." if plain == "_" else re.escape(escaped or plain))
        self._prefix = _Segment(parts[0])
        self._middle = [_Segment(part, is_anchored=False) for part in parts[1:-1] if part]
        self._suffix = _Segment(parts[-1]) if len(parts) > 1 else None

    def matches(self, text: str) -> bool:
        """Return whether the pattern matches all of ``text``.

        Raises:
            SqlError: If this thread's query has been canceled or has timed out.
        """
        prefix, suffix = self._prefix, self._suffix
        if suffix is None:
            return prefix.expression.fullmatch(text) is not None
        start, end = prefix.length, len(text) - suffix.length
        if start > end or not (prefix.expression.match(text) and suffix.expression.match(text, end)):
            return False
        # The first match of a segment leaves the most room for the others, so no later match needs a try.
        for segment in self._middle:
            if (found := segment.search(text, start, end)) is None:
                return False
            start = found.end()
        return True
