"""Keeps libraries from importing optional packages that a server never uses, wherever they are installed."""

from __future__ import annotations

import sys
from typing import Self


class Without:
    """While it is entered, or for good in ``sys.meta_path``, packages seem not to be installed.

    structlog looks for rich, and pyarrow for pandas: 50 MB, and a fifth of the time that a server takes to
    start.
    """

    def __init__(self, *packages: str) -> None:
        self._packages = packages

    def find_spec(self, name: str, *_: object) -> None:
        if name in self._packages:
            raise ModuleNotFoundError(name=name)

    def __enter__(self) -> Self:
        sys.meta_path.insert(0, self)
        return self

    def __exit__(self, *_: object) -> None:
        sys.meta_path.remove(self)
