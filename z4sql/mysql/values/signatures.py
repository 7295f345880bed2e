"""The names and argument counts of MySQL's functions, which are listed in ``signatures.txt``.

The parser needs them to read a call. The implementations are in `z4sql.mysql.lowering.functions`.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_MAX_ARGUMENTS: Final = 4096


class Signature(NamedTuple):
    """The name and kind of an SQL function, and its minimum and maximum number of arguments."""

    name: str
    kind: str
    """``row``, ``aggregate``, ``window``, or ``absent`` for a MySQL function that z4 does not implement."""
    least: int
    most: int
    is_counted: bool
    """Whether a wrong number of arguments is error 1582. Otherwise it is a syntax error (1064)."""


def _read_signatures() -> Iterator[Signature]:
    for line in Path(__file__).with_name("signatures.txt").read_text().splitlines():
        if not line or line.startswith("#"):
            continue

        kind, count, error, *names = line.split()
        least, most = _read_count(count)
        for name in names:
            yield Signature(name, kind, least, most, is_counted=error == "1582")


def _read_count(count: str) -> tuple[int, int]:
    """Return the minimum and maximum number of arguments for ``2``, ``1-3`` or ``1-``."""
    least, dash, most = count.partition("-")
    if not dash:
        return int(least), int(least)
    return int(least), int(most or _MAX_ARGUMENTS)


SIGNATURES: Final = {signature.name: signature for signature in _read_signatures()}
"""Signatures by upper-case name. The application may add those of its own functions."""
