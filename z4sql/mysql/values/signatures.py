"""The names and argument counts of MySQL's functions, which are listed in ``signatures.txt``.

The parser needs them to read a call. The implementations are in `z4sql.mysql.lowering.functions`.
"""

from __future__ import annotations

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
        if line and not line.startswith("#"):
            kind, count, error, *names = line.split()
            least, most = count.split("-")[0], count.split("-")[-1] or _MAX_ARGUMENTS
            yield from (Signature(name, kind, int(least), int(most), error == "1582") for name in names)


SIGNATURES: Final = {signature.name: signature for signature in _read_signatures()}
"""Signatures by upper-case name. The application may add those of its own functions."""
