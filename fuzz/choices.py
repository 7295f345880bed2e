"""Derives the decisions of an input generator from the fuzzer's bytes."""


class Choices:
    """A source of numbers that reads the fuzzer's bytes, and returns 0 when they are exhausted.

    A number consumes two bytes. If ``narrow`` is set, a number below 256 consumes only one.
    """

    def __init__(self, data: bytes, *, narrow: bool = True) -> None:
        self._data = data
        self._narrow = narrow
        self._at = 0

    @property
    def has_bytes(self) -> bool:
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
