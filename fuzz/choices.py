"""Decisions of a generator, taken by the fuzzer's bytes."""

from __future__ import annotations


class Choices:
    """Numbers out of the fuzzer's bytes; zero once they are used up.

    ``narrow``: whether small numbers take one byte, and not two as others do.
    """

    def __init__(self, data: bytes, *, narrow: bool = True) -> None:
        self._data = data
        self._narrow = narrow
        self._at = 0

    @property
    def left(self) -> bool:
        return self._at < len(self._data)

    def below(self, bound: int) -> int:
        width = 1 if self._narrow and bound <= 1 << 8 else 2
        return int.from_bytes(self.take(width), "little") % max(1, bound)

    def take(self, count: int) -> bytes:
        piece = self._data[self._at : self._at + count]
        self._at += count
        return piece

    def one_of(self, choices: tuple[str, ...]) -> str:
        return choices[self.below(len(choices))]
