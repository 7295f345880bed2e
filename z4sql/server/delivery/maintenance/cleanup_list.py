"""Tracks the namespaces that the cleanup pass for expired leases and old tasks must visit."""

import asyncio
from bisect import bisect_left, insort
from collections.abc import Iterable

from z4sql.tasks.formats.keys import namespace_name, namespace_prefix
from z4sql.tasks.tables.effects import Effects


class CleanupList:
    """The sorted `names` of all namespaces, except those that are suspended because they need no work."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = sorted(names)
        self._suspended: dict[bytes, asyncio.TimerHandle] = {}

    def suspend(self, name: str, duration_s: float) -> None:
        """Omit a namespace until it changes, but at most for `duration_s` seconds."""
        if self._remove(name):
            ns_prefix = namespace_prefix(name.encode())
            loop = asyncio.get_running_loop()
            self._suspended[ns_prefix] = loop.call_later(duration_s, self.resume, ns_prefix)

    def resume(self, ns_prefix: bytes) -> None:
        timer = self._suspended.pop(ns_prefix, None)
        if timer is not None:
            timer.cancel()
            insort(self.names, namespace_name(ns_prefix).decode())

    def resume_all(self) -> None:
        for ns_prefix, timer in self._suspended.items():
            timer.cancel()
            self.names.append(namespace_name(ns_prefix).decode())
        self._suspended.clear()
        self.names.sort()

    def on_applied(self, effects: Effects) -> None:
        for ns_prefix in effects.recounted:
            self.resume(ns_prefix)

        for ns_prefix, exists in effects.namespaces.items():
            # Whether the namespace was listed, suspended or unknown, it is now listed once if it exists.
            name = namespace_name(ns_prefix).decode()
            self.resume(ns_prefix)
            self._remove(name)
            if exists:
                insort(self.names, name)

    def _remove(self, name: str) -> bool:
        """Remove a namespace from `names`, and return False if it was not listed."""
        at = bisect_left(self.names, name)
        if at == len(self.names) or self.names[at] != name:
            return False

        del self.names[at]
        return True
