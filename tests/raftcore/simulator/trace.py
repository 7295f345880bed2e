"""The trace of a simulation run, and the exceptions that report failed checks."""

from collections import deque
from zlib import crc32

from raftcore.transport.frames import decode_frame

MAX_LINES = 200


class SimulationFailed(AssertionError):
    """A simulation run failed. The message has the seed, its faults, the last events and a replay command."""


class Violation(AssertionError):
    """A checker found a violated property. The message has the property and the relevant values."""


def demand(condition: object, description: str, **facts: object) -> None:
    """Raise `Violation` if ``condition`` is false, with ``description`` and ``facts`` as its message."""
    if not condition:
        raise Violation(description + "".join(f" {name}={value!r}" for name, value in facts.items()))


class Trace:
    """A record of the most recent events of a simulation run, and a hash of all its events.

    Two runs with the same seed must have the same ``hash``. Otherwise the simulation is not deterministic.
    """

    def __init__(self, echo: bool = False) -> None:
        self.hash = 0
        self.count = 0
        self._echo = echo
        self._lines: deque[tuple[int, str, int, object]] = deque(maxlen=MAX_LINES)

    def note(self, time: int, kind: str, node: int, detail: bytes | str | tuple[int, ...] = b"") -> None:
        """Record an event. ``detail`` is an encoded frame, a string or a tuple with a host's Raft state."""
        header = b"%d %s %d" % (time, kind.encode(), node)
        data = detail if isinstance(detail, bytes) else str(detail).encode()
        self.hash = crc32(header, self.hash)
        self.hash = crc32(data, self.hash)
        self.count += 1

        line = (time, kind, node, detail)
        self._lines.append(line)
        if self._echo:
            print(_formatted(line))

    def text(self) -> str:
        return "\n".join(_formatted(line) for line in self._lines)


def _formatted(line: tuple[int, str, int, object]) -> str:
    time, kind, node, detail = line
    if isinstance(detail, bytes):
        detail = "; ".join(repr(message) for message in decode_frame(detail)) if detail else ""
    elif isinstance(detail, tuple):
        names = ("term", "role", "commit", "applied", "last", "durable", "leader")
        detail = " ".join(f"{name}={value}" for name, value in zip(names, detail, strict=True))
    return f"{time / 1e6:10.6f} {kind:9} {node:3} {detail}"
