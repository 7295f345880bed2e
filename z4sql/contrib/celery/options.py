"""Warns about settings that an application kept from another broker, and that have no effect on z4."""

import logging
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any, Final

KOMBU_OPTIONS: Final = (
    "callback",
    "connect_retries_timeout",
    "errback",
    "interval_max",
    "interval_start",
    "interval_step",
    "max_retries",
    "retry_errors",
)
"""The transport options that kombu implements for every transport. It adds the retry policy to them."""

_NAME: Final = "Put an application name in the path of the URL instead, as in z4://HOST:PORT/NAME."
_PRIORITIES: Final = "z4 has ten priorities. Set zero_is_highest=True to order them as Redis does."
_TIMEOUT: Final = "Use the parameter timeout of the URL instead."
_REMEDIES: Final = {
    "global_keyprefix": _NAME,
    "queue_name_prefix": _NAME,
    "priority_steps": _PRIORITIES,
    "sep": _PRIORITIES,
    "retry_on_timeout": _TIMEOUT,
    "socket_connect_timeout": _TIMEOUT,
    "socket_timeout": _TIMEOUT,
    "retry_policy": _TIMEOUT,
    "visibility_timeout": "Workers extend their leases. lease_seconds sets how soon a lost one is replaced.",
}

_log = logging.getLogger(__name__)


@lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Log a warning, unless this process has already logged it. Celery opens many connections."""
    _log.warning("%s", message)


def warn_about_ignored(setting: str, options: Mapping[str, Any], honored: Collection[str]) -> None:
    """Log a warning for each of the `options` of the Celery setting `setting` that is not `honored`."""
    for name in sorted(options.keys() - honored):
        warn_once(f"z4 ignores the option {name!r} in {setting}. {_REMEDIES.get(name, 'Remove it.')}")
