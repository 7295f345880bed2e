"""The numeric functions that DuckDB calls in Python. MySQL manual: Mathematical Functions; FORMAT().

Their callers are the translations in `numbers` and other modules, and the macros in ``macros.sql``.
"""

import re
from collections.abc import Iterator
from decimal import ROUND_HALF_UP, Context, Decimal
from math import isfinite
from typing import Final

from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.values.types import TEXT_WIDTH, double_text
from z4sql.mysql.values.warnings import query_sequence, truncate_for_message, warn, warn_once

# --- RAND()

_MAX_RANDOM: Final = 0x3FFFFFFF


def _random_series(seed: int) -> Iterator[float]:
    """Yield the same sequence as MySQL's random number generator (``randominit`` and ``my_rnd``)."""
    low_bits = seed % 2**32
    seed1 = (low_bits * 0x10001 + 55_555_555) % 2**32 % _MAX_RANDOM
    seed2 = (low_bits * 0x10000001) % 2**32 % _MAX_RANDOM
    while True:
        seed1 = (seed1 * 3 + seed2) % _MAX_RANDOM
        seed2 = (seed1 + seed2 + 33) % _MAX_RANDOM
        yield seed1 / _MAX_RANDOM


@in_python("my_next_random", warns=True)
def next_random(call_number: int, seed: int, _row: float) -> float:
    """Return the next random number for a RAND(seed) expression.

    If the seed is constant, each RAND(seed) expression has its own generator, which advances once per row. If
    the seed varies by row, every call returns the first number of a new generator.

    Args:
        call_number: The number of the expression within its statement, starting at 1, or 0 if the seed varies
            by row.
        seed: The seed of the generator.
        _row: An unused value that varies by row, so that DuckDB does not treat the call as a constant.
    """
    if call_number:
        series = query_sequence(call_number, lambda: _random_series(seed))
    else:
        series = _random_series(seed)
    return next(series)


# --- formatting

_MAX_DECIMALS: Final = 30
_WIDE: Final = Context(prec=400)
"""A context with enough digits for the greatest double and all its decimal places."""
_MARKS: Final = {
    ",.": """
        ar_AE ar_BH ar_DZ ar_EG ar_IN ar_IQ ar_JO ar_KW ar_LB ar_LY ar_MA ar_OM ar_QA ar_SD ar_SY ar_TN ar_YE
        en_AU en_CA en_GB en_NZ en_PH en_US en_ZA en_ZW es_DO es_GT es_HN es_MX es_NI es_PA es_PE es_PR es_SV
        es_US gu_IN he_IL hi_IN ja_JP ko_KR ms_MY th_TH ur_PK zh_CN zh_HK zh_TW en_IN ta_IN te_IN
    """,
    ".,": """
        be_BY da_DK de_BE de_DE de_LU es_AR es_BO es_CL es_CO es_EC es_ES es_PY es_UY es_VE fo_FO hu_HU id_ID
        is_IS lt_LT mn_MN nb_NO no_NO ro_RO ru_UA sq_AL tr_TR uk_UA vi_VN
    """,
    ",": """
        ca_ES de_AT el_GR eu_ES fr_BE fr_CA fr_CH fr_FR fr_LU gl_ES hr_HR it_IT nl_BE nl_NL pl_PL pt_BR pt_PT
        sl_SI
    """,
    " ,": "cs_CZ es_CR et_EE fi_FI lv_LV mk_MK ru_RU sk_SK sv_FI sv_SE",
    ".": "ar_SA sr_RS",
    "'.": "de_CH",
    "',": "it_CH rm_CH",
    "\0,": "bg_BG",
}
"""The locales that FORMAT supports, grouped by the separators that they use in numbers.

Each key is an optional thousands separator followed by the decimal mark.
"""
_MARKS_OF: Final = {name.lower(): marks for marks, names in _MARKS.items() for name in names.split()}
_INDIAN: Final = frozenset({"en_in", "ta_in", "te_in"})
"""Locales that group digits in pairs before the last three, as in 12,34,567."""


def _format_in_locale(value: Decimal, locale: str) -> str:
    """Print ``value`` with the separators of ``locale``. An unknown locale warns, and counts as en_US."""
    name = locale.lower()
    if name not in _MARKS_OF:
        warn_once(ErrorCode.UNKNOWN_LOCALE, f"Unknown locale: '{locale}'")
        name = "en_us"

    if name in _INDIAN:
        # Insert a comma wherever 3, 5, 7 or any greater odd number of digits follows.
        whole, point, fraction = f"{value:f}".partition(".")
        grouped = re.sub(r"(?<=\d)(?=(\d\d)*\d{3}$)", ",", whole)
        return grouped + point + fraction

    marks = _MARKS_OF[name]
    thousands_separator, decimal_mark = marks[:-1], marks[-1]
    return f"{value:,f}".translate({ord(","): thousands_separator, ord("."): decimal_mark})


@in_python("my_format", warns=True)
def format_exact(value: str, decimals: int, locale: str) -> str:
    """Implement FORMAT for an exact number that is given as a string, rounding half away from zero."""
    places = max(0, min(decimals, _MAX_DECIMALS))
    unit = Decimal(1).scaleb(-places)
    rounded = Decimal(value).quantize(unit, ROUND_HALF_UP, _WIDE)
    if rounded.is_zero():
        rounded = abs(rounded)  # A negative number that rounds to zero loses its sign.
    return _format_in_locale(rounded, locale)


@in_python("my_format_double", warns=True)
def format_double(value: float, decimals: int, locale: str) -> str:
    """Implement FORMAT for a double, rounding half to even."""
    places = max(0, min(decimals, _MAX_DECIMALS))

    # A value that overflows when it is scaled is too large to have a fraction.
    scaled = value * 10.0**places
    rounded = round(scaled, 0) / 10.0**places if isfinite(scaled) else value

    # `repr` gives the shortest digits that identify the double, instead of its exact binary value.
    unit = Decimal(1).scaleb(-places)
    padded = Decimal(repr(rounded)).quantize(unit, context=_WIDE)
    return _format_in_locale(padded, locale)


_BYTE_UNITS: Final = {2**60: "EiB", 2**50: "PiB", 2**40: "TiB", 2**30: "GiB", 2**20: "MiB", 2**10: "KiB"}
_TIME_UNITS: Final = {86_400e12: "d", 3_600e12: "h", 60e12: "min", 1e12: "s", 1e9: "ms", 1e6: "us", 1e3: "ns"}


@in_python("my_format_bytes")
def format_bytes(count: float) -> str:
    """Implement FORMAT_BYTES, which gives "1.50 KiB" for 1536. MySQL manual: Performance Schema Functions."""
    for unit_bytes, unit in _BYTE_UNITS.items():
        if abs(count) >= unit_bytes:
            return f"{count / unit_bytes:.2f} {unit}"
    return f"{int(count):4d} bytes"


@in_python("my_format_pico_time")
def format_pico_time(picoseconds: float) -> str:
    """Implement FORMAT_PICO_TIME: format a duration with a readable unit, such as "1.50 ms"."""
    for unit_ps, unit in _TIME_UNITS.items():
        if abs(picoseconds) >= unit_ps:
            count = picoseconds / unit_ps
            return f"{count:.2f} {unit}" if abs(count) < 100_000 else f"{count:.2e} {unit}"
    return f"{int(picoseconds):3d} ps"


@in_python("my_conv", warns=True)
def conv(text: str, source: int, target: int) -> str | None:
    """Implement CONV: convert the number ``text`` from base ``source`` to base ``target`` (2 to 36).

    A negative ``target`` makes the result signed. An invalid base gives None. MySQL manual: CONV().
    """
    source_base, target_base = abs(source), abs(target)
    if not 2 <= source_base <= 36 or not 2 <= target_base <= 36 or not text:
        return None

    bits = _parse_in_base(text, source_base)
    is_negative = target < 0 and bits >= 2**63
    if is_negative:
        return "-" + _format_in_base(2**64 - bits, target_base)
    return _format_in_base(bits, target_base)


def _parse_in_base(text: str, base: int) -> int:
    """Parse the number at the start of ``text`` as an unsigned 64-bit integer. A negative one wraps around.

    Warn if there is no valid digit, or if the number needs more than 64 bits.
    """
    match = re.match(r"\s*([+-]?)([0-9A-Za-z]*)", text, re.ASCII)
    sign, characters = match.groups() if match else ("", "")

    magnitude = 0
    has_digits = False
    for character in characters:
        digit = int(character, 36)
        if digit >= base:
            break
        # Cap the value at 2**64, because parsing a million digits exactly would take minutes.
        magnitude = min(magnitude * base + digit, 2**64)
        has_digits = True

    if not has_digits or magnitude >= 2**64:
        warn(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect DECIMAL value: '{truncate_for_message(text)}'",
        )
    if sign == "-":
        return -magnitude % 2**64
    return min(magnitude, 2**64 - 1)


def _format_in_base(value: int, base: int) -> str:
    digits = ""
    while value:
        value, digit = divmod(value, base)
        digits = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ"[digit] + digits
    return digits or "0"


@in_python("my_wide_double")
def wide_double(number: float) -> str:
    """Format a very large or very small double as MySQL does when it converts one to a string."""
    return double_text(number, TEXT_WIDTH).decode()
