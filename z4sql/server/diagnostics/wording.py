"""Formats the times and lines in explanations and alerts."""

import re
from datetime import datetime
from typing import Final

from z4sql.times import format_relative, format_timestamp

_BREAKS: Final = re.compile(r"[\s\0-\x1f\x7f-\x9f\ud800-\udfff]+")


def format_time(at: datetime | None, now: datetime | None = None) -> str:
    """Format `at` to the second, followed by its distance from `now` if that is given. None becomes ""."""
    if at is None:
        return ""

    text = format_timestamp(at.replace(microsecond=0))
    if now is not None:
        text += f" ({format_relative(at, now)})"
    return text


def to_line(*texts: str) -> str:
    """Join `texts` without line breaks and control characters, with which an error could forge output."""
    return _BREAKS.sub(" ", " ".join(texts)).strip()
