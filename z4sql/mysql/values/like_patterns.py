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
    """A part of a pattern that contains no ``%``, and therefore matches exactly `length` characters.

    Args:
        characters: The regular expression for each character.
        is_anchored: Whether the segment matches at a known position, so that it needs no search.
    """

    def __init__(self, characters: list[str], *, is_anchored: bool = True) -> None:
        require_running()
        self.length = len(characters)

        # One match tries `_step` positions, because the expression may first skip `_step - 1` characters.
        # `Pattern.search` would also try every position at which the segment no longer fits.
        self._step = 1 if is_anchored else max(1, _COMPARISONS_PER_STEP // self.length)
        skip = f".{{0,{self._step - 1}}}?"
        self.expression = re.compile(skip + "".join(characters), re.DOTALL)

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
        # Split the pattern at each `%`, and translate the other characters to regular expressions.
        parts: list[list[str]] = [[]]
        for escaped, plain in re.findall(rf"{re.escape(escape)}(.)|(.)", pattern, re.DOTALL):
            if plain == "%":
                parts.append([])
            elif plain == "_":
                parts[-1].append(".")
            else:
                parts[-1].append(re.escape(escaped or plain))

        self._prefix = _Segment(parts[0])
        self._middle = [_Segment(part, is_anchored=False) for part in parts[1:-1] if part]
        self._suffix = _Segment(parts[-1]) if len(parts) > 1 else None

    def matches(self, text: str) -> bool:
        """Return whether the pattern matches all of ``text``.

        Raises:
            SqlError: If this thread's query has been canceled or has timed out.
        """
        if self._suffix is None:
            # The pattern has no `%`.
            return self._prefix.expression.fullmatch(text) is not None

        # The prefix and the suffix must match at the two ends without overlapping.
        start = self._prefix.length
        end = len(text) - self._suffix.length
        if start > end:
            return False
        if not self._prefix.expression.match(text) or not self._suffix.expression.match(text, end):
            return False

        # The first match of a segment leaves the most room for the others, so no later match needs a try.
        for segment in self._middle:
            found = segment.search(text, start, end)
            if found is None:
                return False
            start = found.end()
        return True
