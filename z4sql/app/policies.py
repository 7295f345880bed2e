"""Applies the retry policies and schedules that an application declares in code.

During a rolling deploy, workers with different declarations run at the same time, and old workers may
restart. They coordinate through the key-value store. Each distinct set of declarations is a *generation*,
which is identified by its hash. Generations are ordered by their first appearance, and only the newest one
that has a running worker is applied. After a rollback, the older generation therefore takes over again.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from typing import Any, Final, TypedDict

from z4sql.client import Client, NotFound, PreconditionFailed, Z4Error

CHECK_INTERVAL_S = 15.0
"""How often a worker reports which policies its code declares, and checks whether it must apply them."""
_MISSED_CHECKS: Final = 4
"""The number of check intervals without a report after which a worker is assumed to have stopped."""
_MAX_GENERATIONS: Final = 100
_OWNER_KEY: Final = "declared_by"
"""The metadata key that distinguishes an application's schedules from those created by other means."""

_log = logging.getLogger(__name__)


class TaskPolicy(TypedDict, total=False):
    """The options of `App.task` that the cluster enforces. A worker applies them when it starts.

    An option that is never declared is left to the operator. One that is removed from the code returns to its
    default.

    Attributes:
        max_attempts: The number of attempts after which a failing task is dead (default: 20).
        min_backoff: The delay before the first retry (default: 1 second).
        max_backoff: The maximum delay before a retry (default: 1 hour).
        backoff_multiplier: The factor by which the delay grows with each attempt (default: 2).
        timeout: The time after which an attempt fails (default: none). An async function is canceled, a
            process is killed, and a function in a thread must check `Attempt.is_canceled`.
        retention: How long finished tasks and their results are retained (default: 1 day).
        max_concurrency: The maximum number of these tasks that run on all workers together (default: none).
        rate_limit: The maximum rate of starts, per second or as in ``"100 per minute"`` (default: none).
        cron: A cron expression at whose times the function runs without arguments (default: none).
        every: An interval at which the function runs, instead of `cron` (default: none).
        time_zone: The time zone of `cron` (default: UTC).
    """

    max_attempts: int
    min_backoff: timedelta
    max_backoff: timedelta
    backoff_multiplier: float
    timeout: timedelta
    retention: timedelta
    max_concurrency: int
    rate_limit: float | str
    cron: str
    every: timedelta
    time_zone: str


SCHEDULE_OPTIONS: Final = frozenset({"cron", "every", "time_zone"})
_DEFAULT_SETTINGS: Final[Mapping[str, Any]] = {
    "max_attempts": 20,
    "min_backoff": timedelta(seconds=1),
    "max_backoff": timedelta(hours=1),
    "backoff_multiplier": 2.0,
    "timeout": None,
    "retention": timedelta(days=1),
    "max_concurrency": None,
    "rate_limit": None,
}


@dataclass(frozen=True)
class _State:
    """The record in the key-value store of which policy declarations an application's workers have applied.

    Attributes:
        generations: The hash of each set of declarations that a worker has reported, oldest first.
        applied: The hash of the set that the cluster's settings match, or an empty string if that is
            uncertain.
        options: The names of the options that may have been applied, by namespace.
    """

    generations: list[str] = field(default_factory=list)
    applied: str = ""
    options: dict[str, list[str]] = field(default_factory=dict)


class PolicyReconciler:
    """Updates the cluster's namespace settings and schedules to match the policies in a worker's code."""

    def __init__(self, client: Client, app_name: str, policies: Mapping[str, TaskPolicy]) -> None:
        """Prepare to apply `policies`, which maps each namespace to its declared policy."""
        self._client = client
        self._app_name = app_name
        self._policies: dict[str, Mapping[str, Any]] = {name: item for name, item in policies.items() if item}
        declared = json.dumps(self._policies, sort_keys=True, default=str)
        self._generation = hashlib.sha256(declared.encode()).hexdigest()[:16]
        # A user whose grant is the pattern "NAME.*" may also write these keys.
        self._state_key = f"{app_name}.declarations/state"
        self._running_prefix = f"{app_name}.declarations/running/"

    def reconcile(self, *, force: bool = False) -> None:
        """Apply this worker's policies, unless a worker with newer policies is running.

        The call also tells other workers that this one is still running. If the key-value store or a key
        quota is full, a forced call applies the policies without recording that, so that a worker can start.

        Args:
            force: Whether to apply the policies even if a worker has applied them before (default: False).

        Raises:
            Z4Error: A call failed, for example because a declaration is invalid.
        """
        try:
            self._reconcile(force)
        except Z4Error as error:
            if not force or error.reason not in ("STORE_FULL", "QUOTA_EXCEEDED"):
                raise
            _log.warning("policies_not_recorded error=%s", error)
            state, _ = self._read_state()
            if not self._is_superseded(state):
                self._apply(self._merge_options(state))

    def _read_state(self) -> tuple[_State, int]:
        """Return the stored state and the version of its key, which is 0 if the key does not exist."""
        stored = self._client.keys.get(self._state_key)
        return (_State(), 0) if stored is None else (_State(**json.loads(stored.value)), stored.version)

    def _reconcile(self, force: bool) -> None:
        keys = self._client.keys
        ttl = timedelta(seconds=CHECK_INTERVAL_S * _MISSED_CHECKS)
        keys.set(self._running_prefix + self._generation, "", ttl=ttl)
        while True:
            state, version = self._read_state()
            if self._is_superseded(state) or (state.applied == self._generation and not force):
                return
            state = self._claim(state)
            with suppress(PreconditionFailed):  # Another worker has changed the state, so read it again.
                version = self._store(state, version)
                break
        self._apply(state.options)
        options = {namespace: sorted(policy) for namespace, policy in self._policies.items()}
        try:
            self._store(_State(state.generations, self._generation, options), version)
        except PreconditionFailed:
            self._invalidate()

    def _is_superseded(self, state: _State) -> bool:
        if self._generation not in state.generations:
            return False
        newer = state.generations[state.generations.index(self._generation) + 1 :]
        running = self._client.keys.list(self._running_prefix) if newer else ()
        return any(item.key.removeprefix(self._running_prefix) in newer for item in running)

    def _claim(self, state: _State) -> _State:
        """Return a copy of the stored state which records that this worker is about to apply its policies."""
        generations = list(dict.fromkeys([*state.generations, self._generation]))[-_MAX_GENERATIONS:]
        return _State(generations, "", self._merge_options(state))

    def _merge_options(self, state: _State) -> dict[str, list[str]]:
        return {
            namespace: sorted({*state.options.get(namespace, ()), *self._policies.get(namespace, ())})
            for namespace in {*state.options, *self._policies}
        }

    def _store(self, state: _State, version: int) -> int:
        return self._client.keys.set(self._state_key, json.dumps(asdict(state)), expected_version=version)

    def _invalidate(self) -> None:
        """Mark the policies as not applied, so that the newest worker applies its policies again.

        This is necessary if two workers have written different policies concurrently.
        """
        while (stored := self._client.keys.get(self._state_key)) is not None:
            state = _State(**json.loads(stored.value))
            with suppress(PreconditionFailed):
                self._store(replace(state, applied="", options=self._merge_options(state)), stored.version)
                return

    def _apply(self, options: Mapping[str, list[str]]) -> None:
        for namespace, names in options.items():
            policy = self._policies.get(namespace, {})
            settings = {
                "attempt_timeout" if name == "timeout" else name: policy.get(name, _DEFAULT_SETTINGS[name])
                for name in names
                if name in _DEFAULT_SETTINGS
            }
            schedule = {name: policy[name] for name in policy.keys() & SCHEDULE_OPTIONS}
            try:
                if settings:
                    self._client.namespaces.set(namespace, **settings)
                if schedule:
                    self._client.schedule(namespace, metadata={_OWNER_KEY: self._app_name}, **schedule)
                elif SCHEDULE_OPTIONS.intersection(names):
                    self._delete_schedule(namespace)
            except Exception as error:
                error.add_note(f"This happened while applying the options of the task {namespace}.")
                raise

    def _delete_schedule(self, namespace: str) -> None:
        with suppress(NotFound):
            if self._client.schedules.get(namespace).metadata.get(_OWNER_KEY) == self._app_name:
                self._client.schedules.delete(namespace)
