"""The time of the newest verified backup, which ``z4t backup --record`` stores and the peers export."""

from typing import Final

RECORD_KEY: Final = "z4/backup-verified-at"
"""The key in the default key-value store whose value is the backup's Unix time, in whole seconds."""
_MAX_CLOCK_SKEW_S: Final = 3600


def parse_record(value: bytes, now_s: float) -> int:
    """Return the Unix time in a value of `RECORD_KEY`, or 0 if the value is invalid.

    A time in the future is invalid, because it would silence the alert until then.
    """
    try:
        taken_at_s = int(value)
    except ValueError:
        return 0
    return taken_at_s if 0 < taken_at_s <= now_s + _MAX_CLOCK_SKEW_S else 0
