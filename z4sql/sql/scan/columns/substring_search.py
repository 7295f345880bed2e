"""Rules out tasks for a search clause without an index, by looking for substrings in their stored text."""

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from z4sql.arguments import ENCODING_MARKERS
from z4sql.sql.planner.requests import INDEXED_COLUMNS, SearchClause, SearchTerm, TermSource

_MAX_SEPARATE_SEARCHES: Final = 7
"""The maximum number of substrings to search for one by one. For more, a regular expression is faster."""
_UNCERTAIN: Final = re.compile(r"[^ -~]|['?]")
"""Matches non-ASCII characters, the quote that a repr escapes, and the replacement of a lone surrogate."""
_NOT_VERBATIM: Final = re.compile(r"-?(?:i?n?f?|[0-9]*(?:\.[0-9]*)?(?:e?[-+]?[0-9]{0,3}))|,")
"""Matches any part of a double, which may be stored in another notation, and the separator of an array."""
_LONG_DOUBLE: Final = "|".join(rf"[0-9]{{{digits},}}\.[0-9]{{{16 - digits}}}" for digits in range(1, 16))
_RESPELLED_DOUBLE: Final = rf"(^|[\s,:\[])-?([0-9.]+[eE]|0\.0000|{_LONG_DOUBLE})"
"""Matches each double in JSON whose repr may be missing from its text.

Such a number has an exponent, gets one because it is small, or is rounded because it has over 15 digits.
"""
_COLUMNS: Final = {
    TermSource.FIELDS: ("metadata", *INDEXED_COLUMNS),
    TermSource.NAME: ("metadata", "namespace"),
    TermSource.ID: ("id",),
    TermSource.ERROR: ("last_error",),
    TermSource.ARGUMENTS: ("payload",),
    TermSource.PAYLOAD: ("payload",),
}


class SubstringSearch(NamedTuple):
    """A test that every task passes if it matches a search clause. Other tasks may pass it too.

    Attributes:
        columns: The columns to search.
        texts: The lowercase substrings, of which one must occur in one of the columns.
        is_exact: Whether only ASCII characters can match those of `texts`. A collation also accepts others.
        may_be_double: Whether a double in the payload can match although its text lacks the substrings.
    """

    columns: tuple[str, ...]
    texts: tuple[str, ...]
    is_exact: bool
    may_be_double: bool

    @staticmethod
    @lru_cache(maxsize=16)
    def of(clause: SearchClause) -> SubstringSearch | None:
        """Return the test for `clause`, or None if substrings cannot rule out any task."""
        columns: set[str] = set()
        texts: set[str] = set()
        may_be_double = False
        for term in clause:
            columns.update(_COLUMNS[term.source])
            if term.is_part and not term.text.isascii():
                continue  # Only a non-ASCII value can match, and all of those pass.

            # Under every collation, an ASCII value that matches the term contains the term's longest run of
            # ASCII characters, ignoring case and trailing spaces.
            longest_run = max(_UNCERTAIN.split(term.text), key=len)
            text = longest_run.rstrip(" ").lower()
            if not text:
                return None

            if term.is_in_payload and _may_be_formatted(term, text):
                if term.source is TermSource.PAYLOAD or text == ",":
                    return None
                may_be_double = True
            texts.add(text)

        is_exact = all(term.is_exact for term in clause)
        return SubstringSearch(tuple(sorted(columns)), tuple(sorted(texts)), is_exact, may_be_double)

    def match(self, columns: Mapping[str, pa.Array]) -> NDArray[np.bool_]:
        """Return a mask of the rows that pass the test."""
        any_column = next(iter(columns.values()))
        passes = np.zeros(len(any_column), np.bool_)
        for name, stored in columns.items():
            if stored.null_count == len(stored):
                continue

            # A payload need not be valid UTF-8, so the bytes are viewed as strings without validation.
            values = stored.cast(pa.binary()).view(pa.string())
            if name == "payload":
                passes |= self._match_payloads(values)
            else:
                passes |= contains_any(pc.ascii_lower(values), self.texts)

            if not self.is_exact:
                passes |= ~np.asarray(pc.string_is_ascii(values).fill_null(True))
        return passes

    def _match_payloads(self, payloads: pa.Array) -> NDArray[np.bool_]:
        """Return a mask of the payloads that contain a substring, or that may spell it in another way."""
        passes = contains_any(pc.ascii_lower(payloads), self.texts + ENCODING_MARKERS)

        # JSON can write any character as an escape. An exact search depends only on the ASCII characters.
        if contains_any(payloads, ["\\"]).any():
            escapes = r"\\(/|u00[2-7])" if self.is_exact else r"\\[/u]"
            passes = passes | _match_regex(payloads, escapes)

        if self.may_be_double:
            passes = passes | _match_regex(payloads, _RESPELLED_DOUBLE)
        return passes


def _may_be_formatted(term: SearchTerm, text: str) -> bool:
    """Return whether `term`, whose substring is `text`, may equal text that only the engine has produced."""
    is_integer = text.removeprefix("-").isdigit() and term.text.isascii() and not term.is_part
    return bool(_NOT_VERBATIM.fullmatch(text)) and not is_integer


def _match_regex(values: pa.Array, pattern: str) -> NDArray[np.bool_]:
    """Return a mask of the strings in ``values`` that contain a match of ``pattern``. NULL has none."""
    return np.asarray(pc.match_substring_regex(values, pattern).fill_null(False))


def contains_any(values: pa.Array, texts: Sequence[str]) -> NDArray[np.bool_]:
    """Return a mask of the strings in ``values`` that contain at least one of ``texts``."""
    # Most batches have no match, so search the whole batch as one buffer first. That is several times faster
    # than searching each row.
    if len(texts) <= _MAX_SEPARATE_SEARCHES:
        _, _, data_buffer = values.buffers()
        data = bytes(data_buffer or b"")
        texts = [text for text in texts if text.encode() in data]

    if not texts:
        return np.zeros(len(values), np.bool_)
    return _match_regex(values, "|".join(map(re.escape, texts)))
