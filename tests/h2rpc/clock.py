"""A fake clock for the tests of time limits."""


class Clock:
    """A fake clock that advances only when simulated work is done."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s
