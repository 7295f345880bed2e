"""Parses human-readable sizes."""

import re
from fractions import Fraction
from typing import Final

_SIZE: Final = re.compile(r"(\d+|\d*\.\d+(?=\s*[kmgt]))\s*([kmgt]?)(i?)b?", re.IGNORECASE)
"""A fraction needs a prefix, because a size is a whole number of bytes."""
_PREFIX_EXPONENTS: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4}


def parse_size(text: object) -> int:
    """Return the number of bytes in a size such as ``500MB`` or ``1.5GiB``, or raise `ValueError`."""
    found = _SIZE.fullmatch(str(text).strip())
    if found is None:
        raise ValueError("must be a size such as 500MB or 1.5GiB")

    number, prefix, binary = found.groups()
    base = 1024 if binary else 1000
    return int(Fraction(number) * base ** _PREFIX_EXPONENTS[prefix.lower()])
