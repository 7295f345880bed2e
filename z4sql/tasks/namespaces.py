"""Namespaces: how their tasks are delivered and kept, and where that is stored.

**A new setting** is a field of `NamespaceSettings`, of `SettingsChange` and of both ``SetNamespace`` messages
(``proto/``), and its limits. Stored settings without it have its default.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from raftcore import Batch, Store
from z4sql.tasks.clock_steps import ClusterMoment
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.keys import NAMESPACE
from z4sql.tasks.model import DELIVER_AT_MAX_US, out_of_range


@dataclass(slots=True, frozen=True)
class NamespaceSettings:
    """How the tasks of a namespace are delivered and kept; these are the cluster's defaults.

    Changed by `z4sql.tasks.namespaces`.
    """

    created_at_us: int = 0
    ack_deadline_seconds: int = 300
    attempts_max: int = 20
    backoff_min_ms: int = 1_000
    backoff_max_ms: int = 3_600_000
    backoff_multiplier: float = 2.0
    retention_seconds: int = 86_400
    paused: bool = False
    """Nothing is delivered; `is_paused` tells until when."""
    paused_until_us: int | None = None
    """When a pause ends by itself."""
    running_max: int | None = None
    """So many of its tasks are leased at once; None: any number. 0 holds them all."""
    starts_per_second: float | None = None
    key_running_max: int | None = None
    """The same for the tasks under each limit key, unless it has limits of its own."""
    key_starts_per_second: float | None = None

    @property
    def has_limits(self) -> bool:
        """Whether some of its tasks may have to wait for others."""
        return any(getattr(self, name) is not None for name in _NO_LIMIT)

    def is_paused(self, now_us: int) -> bool:
        """Whether the pause, if any, lasts at ``now_us``."""
        return self.paused and (self.paused_until_us is None or now_us < self.paused_until_us)

    def to_fields(self) -> dict[str, object]:
        """Return the settings by name. Unset limits are omitted, which is part of the stored format."""
        # Not `asdict`, which takes four times as long: a change for a pattern is one for thousands of them.
        fields = {name: getattr(self, name) for name in self.__slots__}
        return {name: value for name, value in fields.items() if value is not None or name not in _NO_LIMIT}


_NO_LIMIT: Final[Mapping[str, int]] = {
    "running_max": -1,
    "starts_per_second": 0,
    "key_running_max": -1,
    "key_starts_per_second": 0,
}
"""What stands for no limit in a change of settings."""
_WEEK_SECONDS: Final = 7 * 86_400
LIMITS: Final[Mapping[str, tuple[float, float]]] = {
    "ack_deadline_seconds": (1, _WEEK_SECONDS),
    "attempts_max": (1, 1_000_000),
    "backoff_min_ms": (0, _WEEK_SECONDS * 1000),
    "backoff_max_ms": (0, _WEEK_SECONDS * 1000),
    "backoff_multiplier": (1, 100),
    "retention_seconds": (0, 10 * 366 * 86_400),
    "running_max": (-1, 1_000_000_000),
    "starts_per_second": (0, 1_000_000),
    "key_running_max": (-1, 1_000_000_000),
    "key_starts_per_second": (0, 1_000_000),
}
"""The least and the greatest value that can be set. Checked by the leader, never when applying."""
_RATE_MIN: Final = 1e-7
"""A start in four months. The time from one to the next is kept in 64 bits, as microseconds."""


@dataclass(slots=True, frozen=True)
class SettingsChange:
    """What to set; None leaves a setting as it is."""

    ack_deadline_seconds: int | None = None
    attempts_max: int | None = None
    backoff_min_ms: int | None = None
    backoff_max_ms: int | None = None
    backoff_multiplier: float | None = None
    retention_seconds: int | None = None
    paused: bool | None = None
    paused_until_us: int | None = None
    """Paused until then; 0: until resumed. Resuming drops it, as does a pause that comes later."""
    running_max: int | None = None
    """-1: any number."""
    starts_per_second: float | None = None
    """0: any number."""
    key_running_max: int | None = None
    key_starts_per_second: float | None = None

    @property
    def limits(self) -> list[str]:
        """The limits to change, by name."""
        return [name for name in _NO_LIMIT if getattr(self, name) is not None]

    def given(self) -> dict[str, int | float | bool]:
        """The settings to change, by name."""
        return {name: value for name in self.__slots__ if (value := getattr(self, name)) is not None}


def check_change(change: SettingsChange) -> None:
    """:raises InvalidTask: naming the setting that is out of its limits."""
    until_us = change.paused_until_us
    if until_us is not None and not 0 <= until_us <= DELIVER_AT_MAX_US:
        raise out_of_range("paused_until", until_us)
    if until_us and change.paused is False:
        raise InvalidTask("paused_until", "contradicts paused = false; give one of them")
    for name, value in change.given().items():
        if name not in LIMITS:
            continue
        least, greatest = LIMITS[name]
        if not least <= value <= greatest:
            raise InvalidTask(name, f"must lie between {least} and {greatest}, is {value}")
        if name.endswith("starts_per_second") and 0 < value < _RATE_MIN:
            raise InvalidTask(name, f"must be 0, or at least {_RATE_MIN}, is {value}")


def merged(settings: NamespaceSettings, change: Mapping[str, object], now_us: int) -> NamespaceSettings:
    """The settings after a change, by name, when the clock shows ``now_us``.

    A pause without an end keeps one that is yet to come, and drops one that has come.

    :raises InvalidTask: when they would contradict each other.
    """
    change = dict(change)
    if "paused_until_us" in change:
        change["paused_until_us"] = change["paused_until_us"] or None
        if change["paused_until_us"]:
            change.setdefault("paused", True)
    until_us = settings.paused_until_us
    if change.get("paused") is False:
        change["paused_until_us"] = None
    elif change.get("paused") and until_us is not None and until_us <= now_us:
        change.setdefault("paused_until_us", None)
    for name, none in _NO_LIMIT.items():
        if change.get(name) == none:
            change[name] = None
    after = replace(settings, **change)  # type: ignore[arg-type]  # names and types are the command's
    if after.backoff_min_ms > after.backoff_max_ms:
        raise InvalidTask(
            "backoff_min_ms" if "backoff_min_ms" in change else "backoff_max_ms",
            f"the least backoff, {after.backoff_min_ms} ms, exceeds the greatest, {after.backoff_max_ms} ms",
        )
    return after


ANY: Final = "*"
"""Ends a pattern: ``mail.*`` means all namespaces that begin with ``mail.``"""
_ANY_BYTES: Final = ANY.encode()


def meant_by(name: bytes, namespaces: Collection[bytes]) -> list[bytes]:
    """Those of ``namespaces`` that a name or a pattern means. All are as they stand in keys."""
    found = [name] if name in namespaces else []
    if name.endswith(_ANY_BYTES):
        prefix = name[1:-1]
        found += sorted([one for one in namespaces if one.startswith(prefix, 1) and one != name])
    return found


_KEPT_MAX: Final = 16_384
"""Settings that stay decoded: they change seldom, and are read with every list of namespaces."""


def encode_settings(settings: NamespaceSettings) -> bytes:
    """The settings as stored: compact JSON."""
    return json.dumps(settings.to_fields(), separators=(",", ":")).encode()


@lru_cache(maxsize=_KEPT_MAX)
def decode_settings(value: bytes) -> NamespaceSettings:
    return NamespaceSettings(**json.loads(value))


_SPREAD: Final = 0.25


def backoff_ms(settings: NamespaceSettings, attempts: int, random: float) -> int:
    """The delay before the next attempt: ``backoff_min_ms * backoff_multiplier ** (attempts - 1)``, spread
    by a quarter to either side, never outside of ``[backoff_min_ms, backoff_max_ms]``.

    ``attempts`` is how many were made, 1 or more; ``random`` lies in ``[0, 1)``. Decided once, by the leader,
    and carried in the command.
    """
    least, most = settings.backoff_min_ms, settings.backoff_max_ms
    try:
        middle = min(float(most), least * settings.backoff_multiplier ** max(attempts - 1, 0))
    except OverflowError:
        middle = float(most) if least else 0.0
    lo = max(float(least), middle * (1 - _SPREAD))
    hi = min(float(most), middle * (1 + _SPREAD))
    return min(round(lo + random * max(hi - lo, 0.0)), most)


_END: Final = bytes([NAMESPACE[0] + 1])
_LIMIT_NAMED: Final = re.compile(rb"running_max|starts_per_second")


def namespaces_in(store: Store) -> Iterator[bytes]:
    """Every namespace, as it stands in keys."""
    for key in store.keys(NAMESPACE, _END):
        yield key[1:]


class NamespaceTable:
    """Names are as they stand in keys: with their length."""

    def __init__(self) -> None:
        self._store: Store
        self._known: set[bytes] = set()
        self._pattern_sizes: set[int] = set()
        """The sizes of all patterns seen. Only prefixes of these sizes can match a new namespace."""
        self.limited: dict[bytes, NamespaceSettings] = {}
        """Settings of the namespaces that have limits."""
        self.heeds_patterns = True
        """Whether settings of a pattern are those of all namespaces that it means, and will mean."""
        self._unwritten: dict[bytes, NamespaceSettings | None] = {}

    def open(self, store: Store) -> None:
        """Start from what ``store`` holds."""
        self._store = store
        self._known.clear()
        self._unwritten.clear()
        self.limited.clear()
        for key, value in store.scan(NAMESPACE, _END):
            self._add_name(key[1:])
            if _LIMIT_NAMED.search(value):
                self.limited[key[1:]] = decode_settings(value)

    def know(self, batch: Batch, names: Set[bytes], stamp_us: int) -> None:
        """A namespace comes into being on first use."""
        for name in sorted(names - self._known):
            self._put(batch, name, self._new(name, stamp_us))

    def _new(self, name: bytes, stamp_us: int) -> NamespaceSettings:
        """The settings of the longest pattern that means the namespace, or the cluster's defaults."""
        settings = None
        for size in sorted(self._pattern_sizes, reverse=True) if self.heeds_patterns else ():
            pattern = b"%c%b*" % (size, name[1:size])
            if pattern in self._known and pattern != name:
                settings = self._settings(pattern)
                break
        return replace(settings or NamespaceSettings(), created_at_us=stamp_us)

    def change(
        self,
        batch: Batch,
        name: bytes,
        change: Mapping[str, object],
        now: ClusterMoment,
        targets: Sequence[bytes] = (),
    ) -> NamespaceSettings:
        """Merge ``change`` into the settings of a namespace or pattern, which may be new, and of its matches.

        If ``targets`` is given, it replaces the matches. Targets that were deleted meanwhile are skipped.

        Returns:
            The settings of ``name``.

        Raises:
            InvalidTask: If the settings of any namespace would contradict each other. Nothing is changed.
        """
        if targets:
            names = [one for one in targets if one == name or one in self._known]
        else:
            names = [name, *meant_by(name, self._known)] if self.heeds_patterns else [name]
        changed = {
            one: merged(self._settings(one) or self._new(one, now.count_us), change, now.clock_us)
            for one in names
        }
        for one, settings in changed.items():
            self._put(batch, one, settings)
        return self._settings(name) or NamespaceSettings()

    def forget(self, batch: Batch, name: bytes) -> None:
        """A namespace is there no more."""
        batch.delete(NAMESPACE + name)
        self._known.discard(name)
        self._unwritten[name] = None
        self.limited.pop(name, None)

    def written(self) -> None:
        """What was changed is in the store."""
        self._unwritten.clear()

    def _add_name(self, name: bytes) -> None:
        self._known.add(name)
        if name.endswith(_ANY_BYTES):
            self._pattern_sizes.add(name[0])

    def _settings(self, name: bytes) -> NamespaceSettings | None:
        if name in self._unwritten:
            return self._unwritten[name]
        value = self._store.get(NAMESPACE + name)
        return None if value is None else decode_settings(value)

    def _put(self, batch: Batch, name: bytes, settings: NamespaceSettings) -> None:
        batch.put(NAMESPACE + name, encode_settings(settings))
        self._add_name(name)
        self._unwritten[name] = settings
        if settings.has_limits:
            self.limited[name] = settings
        else:
            self.limited.pop(name, None)
