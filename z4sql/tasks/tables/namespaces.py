"""Defines, validates and stores the delivery and retention settings of namespaces."""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import lru_cache
from operator import attrgetter
from typing import Final

from raftcore import Batch, Store
from z4sql.patterns import WILDCARD_BYTES
from z4sql.proto.fields import SETTINGS
from z4sql.proto.hooks import find_hook_problem
from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.clock_steps import ClusterMoment
from z4sql.tasks.formats.keys import (
    NAMESPACE,
    namespace_length,
    namespace_name,
    namespace_prefix,
    prefix_end,
    strip_kind,
)
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, out_of_range
from z4sql.tasks.tables.effects import Effects
from z4sql.tasks.tables.history import HistoryTable, format_time_us
from z4sql.tasks.tables.quotas import QuotaTable


@dataclass(slots=True, frozen=True)
class NamespaceSettings:
    """The delivery and retention settings of a namespace. The field defaults are the cluster's defaults.

    `z4sql.proto.fields.SETTINGS` declares their ranges. Use `SettingsChange` to change them. The order of the
    fields is part of the stored format, and a stored value that lacks a field uses its default.
    """

    created_at_us: int = 0
    ack_deadline_seconds: int = 300
    max_attempts: int = 20
    min_backoff_ms: int = 1_000
    max_backoff_ms: int = 3_600_000
    backoff_multiplier: float = 2.0
    retention_seconds: int = 86_400
    dead_retention_seconds: int | None = None
    """The configured retention period of dead tasks, or None for the default.

    `effective_dead_retention_seconds` returns the value that applies.
    """
    paused: bool = False
    """True if delivery was paused. Use `is_paused`, which also considers ``paused_until_us``."""
    paused_until_us: int | None = None
    """The wall-clock time at which the pause ends automatically, or None."""
    max_concurrency: int | None = None
    """The maximum number of concurrently leased tasks. None means unlimited, and 0 blocks all delivery."""
    rate_limit: float | None = None
    max_concurrency_per_key: int | None = None
    """The default concurrency limit for each limit key in the namespace. A key can override it."""
    rate_limit_per_key: float | None = None
    burst: int | None = None
    """The number of tasks that the rate limit lets start together after an idle period. None means 1."""
    burst_per_key: int | None = None
    attempt_timeout_ms: int = 0
    """The time after which an attempt fails, or 0 if there is no timeout."""
    max_snoozes: int = 1_000
    """How many times a task may be snoozed or released. After that, doing so counts as a failed attempt."""
    on_dead: bool = False
    """Whether a task that becomes dead creates a task for its hook. See `z4sql.tasks.transitions.hooks`."""

    @property
    def effective_dead_retention_seconds(self) -> int:
        """How long dead tasks are retained, in seconds.

        If no period is configured, this is 14 days or ``retention_seconds``, whichever is longer.
        """
        if self.dead_retention_seconds is None:
            return max(2 * _WEEK_SECONDS, self.retention_seconds)
        return self.dead_retention_seconds

    @property
    def has_limits(self) -> bool:
        """True if any concurrency or rate limit is set."""
        return _read_limits(self).count(None) < len(_NO_LIMIT)

    def is_paused(self, wall_us: int) -> bool:
        """Return True if delivery is paused at the wall-clock time ``wall_us``."""
        return self.paused and (self.paused_until_us is None or wall_us < self.paused_until_us)


_NO_LIMIT: Final = {setting.name: setting.unset for setting in SETTINGS if setting.is_limit}
"""The special value that removes each kind of limit in a `SettingsChange`."""
_read_limits: Final[Callable[[NamespaceSettings], tuple[float | None, ...]]] = attrgetter(*_NO_LIMIT)
_OMITTED_DEFAULTS: Final = {
    name: getattr(NamespaceSettings(), name)
    for name in NamespaceSettings.__slots__[NamespaceSettings.__slots__.index("max_concurrency") :]
}
"""The defaults that are not stored, so that peers of a release without the setting store the same bytes."""
_WEEK_SECONDS: Final = 7 * 86_400
_MIN_RATE: Final = 1e-7
"""The lowest allowed rate limit, in tasks per second. It equals about one task in four months.

At a lower rate, the time to refill the largest burst could overflow a 64-bit count of microseconds.
"""


class SettingsChange(dict[str, float]):
    """A change to the settings of a namespace, as new values by name. A value of None is left out.

    The names are those of `SETTINGS`, ``paused`` and ``paused_until_us``. A setting's `unset` value removes
    it. ``paused_until_us`` is the time until which to pause delivery, or 0 to pause until delivery is
    resumed. The stored end time is cleared when delivery is resumed, or when it is paused again after
    that time.
    """

    def __init__(self, **values: float | None) -> None:
        super().__init__({name: value for name, value in values.items() if value is not None})


def check_change(change: SettingsChange) -> None:
    """Validate a settings change without considering the current settings.

    Only the leader checks the ranges. The state machine does not.

    Raises:
        InvalidTask: If a setting is out of range, or if the change both resumes and sets a pause time.
    """
    until_us = int(change.get("paused_until_us", 0))
    if not 0 <= until_us <= MAX_DELIVER_AT_US:
        raise out_of_range("paused_until", until_us)
    if until_us and change.get("paused") is False:
        raise InvalidTask("paused_until", "cannot be combined with paused = false")

    for setting in SETTINGS:
        value = change.get(setting.name)
        if value is None:
            continue
        if not setting.minimum <= value <= setting.maximum:
            raise InvalidTask(
                setting.name, f"must be between {setting.minimum} and {setting.maximum}, got {value}"
            )
        if setting.is_rate and 0 < value < _MIN_RATE:
            raise InvalidTask(setting.name, f"must be 0 or at least {_MIN_RATE}, got {value}")


def merge_settings(
    settings: NamespaceSettings, change: Mapping[str, object], wall_us: int
) -> NamespaceSettings:
    """Return a copy of a namespace's ``settings`` with the values in ``change`` applied.

    If ``change`` pauses delivery but specifies no end time for the pause, the end time in ``settings`` is
    kept if it is later than ``wall_us``, the current wall-clock time. Otherwise, the pause is indefinite.

    Raises:
        InvalidTask: If the minimum backoff would exceed the maximum backoff.
    """
    change = dict(change)

    # An end time implies a pause. An end time of 0 is stored as None.
    if "paused_until_us" in change:
        change["paused_until_us"] = change["paused_until_us"] or None
        if change["paused_until_us"]:
            change.setdefault("paused", True)

    # Resuming clears the end time. Pausing clears one that has passed, which would end the new pause.
    until_us = settings.paused_until_us
    if change.get("paused") is False:
        change["paused_until_us"] = None
    elif change.get("paused") and until_us is not None and until_us <= wall_us:
        change.setdefault("paused_until_us", None)

    for name, unset in _NO_LIMIT.items():
        if change.get(name) == unset:
            change[name] = None

    after = replace(settings, **change)  # type: ignore[arg-type]  # names and types are the command's
    if after.min_backoff_ms > after.max_backoff_ms:
        field = "min_backoff_ms" if "min_backoff_ms" in change else "max_backoff_ms"
        raise InvalidTask(
            field,
            f"the least backoff, {after.min_backoff_ms} ms, exceeds the greatest, {after.max_backoff_ms} ms",
        )
    return after


def match_namespaces(name: bytes, namespaces: Collection[bytes]) -> list[bytes]:
    """Return the members of ``namespaces`` that match ``name``, which may end with a wildcard.

    All names, including ``name``, start with a length byte.
    """
    found = [name] if name in namespaces else []
    if name.endswith(WILDCARD_BYTES):
        prefix = namespace_name(name).removesuffix(WILDCARD_BYTES)
        found += sorted(
            [other for other in namespaces if namespace_name(other).startswith(prefix) and other != name]
        )
    return found


_MAX_CACHED_SETTINGS: Final = 16_384
"""The number of decoded settings to cache. They rarely change, and every namespace listing reads them."""


STORED_NAMES: Final = {setting.name: setting.stored_name for setting in SETTINGS if setting.stored_name}
"""A mapping from the current name of each renamed setting to the old name under which it is stored."""
FIELD_NAMES: Final[Mapping[str, str]] = {stored: name for name, stored in STORED_NAMES.items()}


def encode_settings(settings: NamespaceSettings) -> bytes:
    """Encode settings in their stored form, which is compact JSON without unset optional settings."""
    # `asdict` takes four times as long, and a change to a pattern can affect thousands of namespaces.
    fields = {}
    for name in settings.__slots__:
        value = getattr(settings, name)
        # For a name that is not in `_OMITTED_DEFAULTS`, this omits None. The end of a pause is always stored.
        if value != _OMITTED_DEFAULTS.get(name) or name == "paused_until_us":
            fields[STORED_NAMES.get(name, name)] = value

    return json.dumps(fields, separators=(",", ":")).encode()


@lru_cache(maxsize=_MAX_CACHED_SETTINGS)
def decode_settings(value: bytes) -> NamespaceSettings:
    """Decode the result of `encode_settings`."""
    stored = json.loads(value)
    return NamespaceSettings(**{FIELD_NAMES.get(key, key): stored[key] for key in stored})


_JITTER: Final = 0.25


def backoff_ms(settings: NamespaceSettings, attempts: int, random: float) -> int:
    """Return the delay before the next attempt, in milliseconds.

    The delay is ``min_backoff_ms * backoff_multiplier ** (attempts - 1)`` with 25% jitter in either
    direction, limited to ``[min_backoff_ms, max_backoff_ms]``. The leader computes it once and puts the
    result into the command.

    Args:
        settings: The settings of the task's namespace.
        attempts: The number of attempts so far, at least 1.
        random: A random number in ``[0, 1)``.
    """
    minimum, maximum = settings.min_backoff_ms, settings.max_backoff_ms
    try:
        growth = settings.backoff_multiplier ** max(attempts - 1, 0)
        nominal = min(float(maximum), minimum * growth)
    except OverflowError:
        nominal = float(maximum) if minimum else 0.0

    # Limiting the range before choosing from it preserves some jitter at the minimum and the maximum.
    lo = max(float(minimum), nominal * (1 - _JITTER))
    hi = min(float(maximum), nominal * (1 + _JITTER))
    delay_ms = round(lo + random * max(hi - lo, 0.0))
    return min(delay_ms, maximum)


_END: Final = prefix_end(NAMESPACE)
_LIMIT_PATTERN: Final = re.compile("|".join(STORED_NAMES.get(name, name) for name in _NO_LIMIT).encode())
"""A regular expression that detects a concurrency or rate limit in a namespace's stored JSON settings."""


def namespaces_in(store: Store) -> Iterator[bytes]:
    """Yield the name of every namespace, preceded by its length byte as in storage keys."""
    for key in store.keys(NAMESPACE, _END):
        yield strip_kind(key)


def _can_have_hook(name: bytes) -> bool:
    return not find_hook_problem(namespace_name(name).decode())


def _restrict(name: bytes, settings: NamespaceSettings) -> NamespaceSettings:
    """Turn ``on_dead`` off if a pattern has set it for a namespace that cannot have a hook."""
    if settings.on_dead and not _can_have_hook(name):
        return replace(settings, on_dead=False)
    return settings


class NamespaceTable:
    """The state machine's table of namespace settings, including changes that are not written yet.

    Each namespace name starts with a length byte, as in storage keys. ``on_inherit`` is called with each new
    namespace that gets its settings from a pattern, and with that pattern.
    """

    def __init__(
        self,
        effects: Effects,
        quotas: QuotaTable,
        history: HistoryTable,
        on_inherit: Callable[[bytes, bytes], None],
    ) -> None:
        self._on_inherit = on_inherit
        self._history = history
        self._quotas = quotas
        self._effects = effects
        self._store: Store
        self._known: set[bytes] = set()
        self._pattern_sizes: set[int] = set()
        """The lengths of all known wildcard patterns. They speed up the search for a new namespace's
        pattern.
        """
        self.limited: dict[bytes, NamespaceSettings] = {}
        """Settings of the namespaces that have limits."""
        self._unwritten: dict[bytes, NamespaceSettings | None] = {}

    def open(self, store: Store) -> None:
        """Reset the table to the state in ``store``."""
        self._store = store
        self._known.clear()
        self._unwritten.clear()
        self.limited.clear()
        for key, value in store.scan(NAMESPACE, _END):
            self._add_name(strip_kind(key))
            if _LIMIT_PATTERN.search(value):
                self.limited[strip_kind(key)] = decode_settings(value)

    def __contains__(self, name: bytes) -> bool:
        return name in self._known

    def get_settings(self, name: bytes) -> NamespaceSettings | None:
        """Return the settings of a namespace or a pattern, or None if it does not exist."""
        if name in self._unwritten:
            return self._unwritten[name]
        value = self._store.get(NAMESPACE + name)
        return None if value is None else decode_settings(value)

    def ensure_exist(self, batch: Batch, names: Set[bytes], stamp_us: int) -> None:
        """Create each namespace in ``names`` that does not exist yet."""
        # Building and encoding the settings is most of the work, and a batch can create 1,000 namespaces.
        by_pattern: dict[tuple[bytes | None, bool], tuple[NamespaceSettings, bytes]] = {}
        for name in sorted(names - self._known):
            # These two properties determine the initial settings.
            kind = (self._find_pattern(name), _can_have_hook(name))
            if kind not in by_pattern:
                settings = self._new(name, stamp_us)
                by_pattern[kind] = settings, encode_settings(settings)

            settings, encoded = by_pattern[kind]
            self._put(batch, name, settings, encoded)

    def _new(self, name: bytes, stamp_us: int) -> NamespaceSettings:
        """Return the initial settings of a new namespace.

        The settings are copied from the longest matching wildcard pattern. If none matches, the defaults
        apply.
        """
        pattern = self._find_pattern(name)
        inherited = self.get_settings(pattern) if pattern else None
        settings = replace(inherited or NamespaceSettings(), created_at_us=stamp_us)
        return _restrict(name, settings)

    def _find_pattern(self, name: bytes) -> bytes | None:
        """Return the longest known pattern that matches ``name``, other than ``name`` itself, or None."""
        for size in sorted(self._pattern_sizes, reverse=True):
            pattern = namespace_prefix(namespace_name(name)[: size - 1] + WILDCARD_BYTES)
            if pattern in self._known and pattern != name:
                return pattern
        return None

    def change(
        self,
        batch: Batch,
        name: bytes,
        change: Mapping[str, object],
        now: ClusterMoment,
        targets: Sequence[bytes] = (),
    ) -> NamespaceSettings:
        """Change the settings of a namespace or a wildcard pattern, creating it if necessary.

        A change to a pattern also applies to every namespace that matches it. If ``targets`` is given, the
        change applies to those names instead, and any that no longer exist are skipped.

        Returns:
            The resulting settings of ``name``.

        Raises:
            InvalidTask: If any namespace would be left with contradictory settings. Nothing is changed.
        """
        if targets:
            names = [namespace for namespace in targets if namespace == name or namespace in self._known]
        else:
            names = [name, *match_namespaces(name, self._known)]

        # Merging can fail, so compute all new settings before the first write.
        before = {one: self.get_settings(one) or self._new(one, now.monotonic_us) for one in names}
        changed = {
            one: _restrict(one, merge_settings(settings, change, now.wall_us))
            for one, settings in before.items()
        }

        for namespace, settings in changed.items():
            self._put(batch, namespace, settings)
            self._record_change(namespace, before[namespace], settings, change)
        return self.get_settings(name) or NamespaceSettings()

    def _record_change(
        self, name: bytes, before: NamespaceSettings, after: NamespaceSettings, fields: Collection[str]
    ) -> None:
        """Add a pause, changed limits and other changed settings to the history, as separate rows."""
        until_us = after.paused_until_us
        if (before.paused, before.paused_until_us) != (after.paused, until_us):
            if after.paused:
                self._history.record(name, "paused", {"until": until_us and format_time_us(until_us)})
            else:
                self._history.record(name, "resumed", {})

        values = [field for field in fields if "paused" not in field]
        limits = [field for field in values if field in _NO_LIMIT]
        others = [field for field in values if field not in _NO_LIMIT]
        for kind, names in (("limit_changed", limits), ("settings_changed", others)):
            if names:
                old = {field: getattr(before, field) for field in names}
                new = {field: getattr(after, field) for field in names}
                self._history.record_values(name, kind, old, new)

    def delete_namespace(self, batch: Batch, name: bytes) -> None:
        """Delete the settings of a namespace."""
        batch.delete(NAMESPACE + name)
        added_records = -1 if name in self._known else 0
        self._quotas.count_records(NAMESPACE + name, added_records)

        self._known.discard(name)
        self._unwritten[name] = None
        self._effects.namespaces[name] = False
        self.limited.pop(name, None)

    def written(self) -> None:
        """Clear the pending changes. Call this after they have been written to the store."""
        self._unwritten.clear()

    def _add_name(self, name: bytes) -> None:
        self._known.add(name)
        if name.endswith(WILDCARD_BYTES):
            self._pattern_sizes.add(namespace_length(name))

    def _put(self, batch: Batch, name: bytes, settings: NamespaceSettings, encoded: bytes = b"") -> None:
        batch.put(NAMESPACE + name, encoded or encode_settings(settings))
        if name not in self._known:
            self._quotas.count_records(NAMESPACE + name, 1)
            if pattern := self._find_pattern(name):
                self._on_inherit(name, pattern)

        self._add_name(name)
        self._unwritten[name] = settings
        self._effects.namespaces[name] = True
        if settings.has_limits:
            self.limited[name] = settings
        else:
            self.limited.pop(name, None)
