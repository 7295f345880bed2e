"""The conversions between time zones that DuckDB calls in Python. MySQL manual: Time Zone Support."""

from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from z4sql.mysql.lowering.functions.python_code import in_python, over_columns
from z4sql.mysql.values.temporal import (
    EPOCH,
    MICROSECOND,
    find_time_zone,
    from_utc_us,
    to_utc_us,
    transitions,
)

MAX_UNIX_TIME_S: Final = 32_536_771_199
"""The greatest Unix time that MySQL converts, which is 3001-01-18 23:59:59 UTC."""

_TIMESTAMP: Final = pa.timestamp("us")
_Integers = npt.NDArray[np.int64]


@in_python("my_converted")
def converted(local_time: datetime, source: str, target: str) -> datetime | None:
    """Implement CONVERT_TZ for time zones that are not constants. An unknown zone gives None."""
    source_zone = find_time_zone(source)
    target_zone = find_time_zone(target)
    if source_zone is None or target_zone is None:
        return None

    # A time outside the range of Unix times is returned unchanged.
    local_us = (local_time - EPOCH) // MICROSECOND
    utc_us = to_utc_us(local_us, source_zone)
    if not 0 <= utc_us // 1_000_000 <= MAX_UNIX_TIME_S:
        return local_time

    return EPOCH + timedelta(microseconds=from_utc_us(utc_us, target_zone))


@over_columns("my_to_zone", "TIMESTAMP VARCHAR", "TIMESTAMP", warns=False)
def to_zone(moments: pa.Array, zones: pa.Array) -> pa.Array:
    """Convert a column of UTC timestamps to local time. Every row of ``zones`` holds the same zone name."""
    if not len(moments):
        return pa.array([], _TIMESTAMP)

    changes_us, offsets_us = _offset_changes(zones[0].as_py())
    utc_us = _to_microseconds(moments)
    periods = np.searchsorted(changes_us, utc_us, side="right")
    return _to_timestamps(utc_us + offsets_us[periods], moments)


@over_columns("my_from_zone", "TIMESTAMP VARCHAR", "TIMESTAMP", warns=False)
def from_zone(moments: pa.Array, zones: pa.Array) -> pa.Array:
    """Convert a column of local times to UTC. Every row of ``zones`` holds the same zone name.

    Ambiguous and nonexistent local times are handled as in `to_utc_us`.
    """
    if not len(moments):
        return pa.array([], _TIMESTAMP)

    changes_us, offsets_us = _offset_changes(zones[0].as_py())
    local_us = _to_microseconds(moments)

    # At a change, the clock jumps between two local times. Ending the period at the later one assigns both
    # the repeated and the skipped local times to the period before the change.
    offsets_before_us, offsets_after_us = offsets_us[:-1], offsets_us[1:]
    local_ends_us = changes_us + np.maximum(offsets_before_us, offsets_after_us)
    periods = np.searchsorted(local_ends_us, local_us, side="right")
    utc_us = local_us - offsets_us[periods]

    # A skipped local time now lies beyond the end of its period. It becomes the time of the change, and keeps
    # its fraction of a second. The last period never ends.
    utc_ends_us = np.append(changes_us, np.iinfo(np.int64).max)[periods]
    exists = utc_us < utc_ends_us
    utc_us = np.where(exists, utc_us, utc_ends_us + local_us % 1_000_000)
    return _to_timestamps(utc_us, moments)


def _to_microseconds(moments: pa.Array) -> _Integers:
    """Convert an Arrow timestamp column to microseconds since 1970. NULL becomes 0."""
    integers = moments.cast(_TIMESTAMP).cast(pa.int64())
    microseconds: _Integers = integers.fill_null(0).to_numpy()
    return microseconds


def _to_timestamps(microseconds: _Integers, original: pa.Array) -> pa.Array:
    """Convert microseconds to an Arrow timestamp column that is NULL in the same rows as ``original``."""
    is_null = original.is_null().to_numpy(zero_copy_only=False)
    return pa.array(microseconds, pa.int64(), mask=is_null).cast(_TIMESTAMP)


@lru_cache(maxsize=64)
def _offset_changes(zone: str) -> tuple[_Integers, _Integers]:
    """Return two arrays: the UTC times at which a time zone's offset changes, and the offsets.

    Both are in microseconds. The changes divide time into periods, and the second array has the offset of
    each period. It is one item longer, because it starts with the period before the first change.
    """
    periods = transitions(ZoneInfo(zone))
    changes_us = np.array([start_us for start_us, _ in periods[1:]], np.int64)
    offsets_us = np.array([offset_us for _, offset_us in periods], np.int64)
    return changes_us, offsets_us
