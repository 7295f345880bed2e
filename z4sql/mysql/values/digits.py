"""Converts runs of digits in SQL strings, which can be longer than Python's `int` accepts."""

from typing import Final

_MAX_DIGITS: Final = 20
"""The length of the largest 64-bit integer. No field of a time, an interval or an address is longer."""


def read_digits(digits: str) -> int:
    """Return the value of ASCII digits, or 0 for an empty string. A value above 10**20 is reduced to that."""
    significant = digits.lstrip("0")
    if len(significant) > _MAX_DIGITS:
        return int(10**_MAX_DIGITS)
    return int(significant or "0")
