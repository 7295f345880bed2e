"""Translates numeric functions and formats numbers. MySQL manual: Mathematical Functions; FORMAT()."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from decimal import ROUND_HALF_UP, Context, Decimal
from functools import partial
from math import isfinite
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.expression_types import DOUBLE, INT, NUMBERS, TEXT, Types, decimal, numeric
from z4sql.mysql.binder.fold import ConstantFolder, Null, to_number
from z4sql.mysql.context import StatementContext
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.operators import remainder, remainder_type
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, declare, formula, function, over_values
from z4sql.mysql.lowering.tree import Node, call, clause, constant, join_operands, sql
from z4sql.mysql.lowering.typed import Typed, as_text, engine_type, integer, number, to_bits, unrounded
from z4sql.mysql.values.types import TEXT_WIDTH, Kind, SqlType, double_text
from z4sql.mysql.values.warnings import query_sequence, truncate_for_message, warn, warn_once

_INT_DIGITS = 18
MAX_DIGITS = 37
"""Maximum number of integer digits that rounding can remove within DuckDB's 38-digit numbers."""
_DOUBLE_DIGITS = 400
"""An upper bound on the number of digits that a double has on either side of the decimal point."""


# --- translations to SQL


def _rounding_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the numeric type of the value to round. Temporal and other non-numeric values are DOUBLE."""
    type_ = types.of(arguments[0])
    if type_.kind in NUMBERS or type_.kind is Kind.NULL:
        return numeric(type_)
    return DOUBLE


def _rounding_operand(value: Typed) -> Typed:
    """Convert the value to round to the type that `_rounding_type` gives it."""
    converted = number(value)
    if value.kind in NUMBERS or value.kind is Kind.NULL:
        return converted
    return Typed(converted.double, DOUBLE)


def _constant_places(context: StatementContext, arguments: Arguments) -> int | Null | None:
    """Return the number of decimal places for ROUND or TRUNCATE, or None if it is not a constant."""
    if len(arguments) == 1:
        return 0

    folded = ConstantFolder(context).fold_without_engine(arguments[1])
    if isinstance(folded, Null):
        return folded
    places = to_number(folded)
    if places is None:
        return None

    # Converting a number such as 1e9999999 to an integer would hold the GIL for hours.
    limit = Decimal(_DOUBLE_DIGITS)
    clamped = max(min(places, limit), -limit)
    return int(clamped.to_integral_value(ROUND_HALF_UP))


def _round_or_truncate_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of ROUND or TRUNCATE, whose scale never exceeds that of the argument.

    MySQL manual: Mathematical Functions.
    """
    type_ = _rounding_type(types, arguments)
    places = _constant_places(types.context, arguments)
    if type_.kind is Kind.DECIMAL and isinstance(places, int):
        return decimal(min(places, type_.scale))
    return type_


def _round_or_truncate(
    lowering: Lowering, arguments: Arguments, cut: Callable[[Typed, int], Node], macro: str
) -> Node:
    """Translate ``ROUND(value [, places])`` or ``TRUNCATE(value, places)``.

    ``cut`` reduces an exact number to a given number of decimal places, and ``macro`` names the SQL macro
    that does the same for doubles.
    """
    value = _rounding_operand(lowering.expression(arguments[0]))
    constant_places = _constant_places(lowering.context, arguments)
    result_type = engine_type(lowering.result_type)
    scale = value.type.scale

    if isinstance(constant_places, Null):
        return sql("null::{}", result_type)
    if isinstance(constant_places, int):
        if value.kind is Kind.DOUBLE:
            return call(macro, value, constant_places)
        clamped_places = max(min(constant_places, scale), -MAX_DIGITS)
        return sql("{}::{}", cut(unrounded(value), clamped_places), result_type)

    places = integer(lowering.expression(arguments[1]))
    if value.kind is Kind.DOUBLE:
        clamped = sql("greatest(least({places}, {limit}), -{limit})", places=places, limit=_DOUBLE_DIGITS)
        rounded = call(macro, value, clamped)
    else:
        # DuckDB rounds decimals only to a constant number of places, so generate a branch for each number.
        cases = [
            clause("when {} then {}::{}", count, cut(value, count), result_type)
            for count in range(-MAX_DIGITS, scale)
        ]
        clamped = sql("greatest(least({}, {}), -{})", places, scale, MAX_DIGITS)
        rounded = clause("(case {} {} else {} end)", clamped, join_operands(" ", cases), value)

    # DuckDB's `least` skips a NULL, so `my_placed` must make the result NULL if `places` is.
    return call("my_placed", places, rounded)


def _build_round(value: Typed, places: int) -> Node:
    exact = value.node if value.kind is Kind.DECIMAL else sql("{}::decimal(20,0)", value)
    return sql("round({}, {})", exact, places)


def _build_truncate(value: Typed, places: int) -> Node:
    scale = value.type.scale
    if places >= scale:
        return sql("{}::decimal(38,{})", value, scale)

    # The unit is the value of the last digit that remains: 0.01 for 2 places, and 100 for -2.
    unit_type = f"decimal({abs(places) + 1},{max(places, 0)})"
    unit = sql("{}::{}", constant(Decimal(1).scaleb(-places)), unit_type)

    # The remainder has the sign of the dividend, so subtracting it truncates toward zero.
    return sql(
        "({value}::decimal(38,{scale}) - {value}::decimal(38,{scale}) % {unit})",
        value=value,
        scale=scale,
        unit=unit,
    )


declare(
    "ROUND", _round_or_truncate_type, lower=partial(_round_or_truncate, cut=_build_round, macro="my_round")
)
declare(
    "TRUNCATE",
    _round_or_truncate_type,
    lower=partial(_round_or_truncate, cut=_build_truncate, macro="my_truncated"),
)


def _ceil_or_floor_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of CEIL or FLOOR. A DECIMAL gives an integer if all its values fit in 64 bits."""
    type_ = _rounding_type(types, arguments)
    if type_.kind is not Kind.DECIMAL:
        return type_

    integer_digits = type_.length - type_.scale
    return INT if 0 < integer_digits < _INT_DIGITS else decimal(0)


def _register_ceil_or_floor(names: str, engine_function: str) -> None:
    @function(names, _ceil_or_floor_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        value = unrounded(_rounding_operand(lowering.expression(arguments[0])))
        if value.kind is Kind.DOUBLE:
            return call(engine_function, value)
        if value.kind is Kind.DECIMAL:
            return sql("{}::{}", call(engine_function, value), engine_type(lowering.result_type))
        return value.node


_register_ceil_or_floor("CEIL CEILING", "ceil")
_register_ceil_or_floor("FLOOR", "floor")


@over_values("ABS", lambda types, arguments: types.number(arguments[0]), number)
def _abs(value: Typed) -> Typed:
    exact = None if value.exact is None else call("abs", value.exact)
    return Typed(call("abs", value), value.type, exact)


def _double(value: Typed) -> Node:
    return number(value).double


formula("SIGN", INT, "sign({})::bigint", number)
formula("SIN", DOUBLE, "sin({})", _double)
formula("COS", DOUBLE, "cos({})", _double)
formula("TAN", DOUBLE, "tan({})", _double)
formula("RADIANS", DOUBLE, "radians({})", _double)
formula("ACOS", DOUBLE, "(case when abs({0})<=1 then acos({0}) end)", _double)
formula("ASIN", DOUBLE, "(case when abs({0})<=1 then asin({0}) end)", _double)
formula("SQRT", DOUBLE, "(case when {0}>=0 then sqrt({0}) end)", _double)
formula("LN", DOUBLE, "my_ln({})", _double)
formula("LOG2", DOUBLE, "my_logarithm({0}, log2({0}))", _double)
formula("LOG10", DOUBLE, "my_logarithm({0}, log10({0}))", _double)
formula("BIT_COUNT", INT, "bit_count({}::hugeint)::bigint", to_bits)
formula("FORMAT_BYTES", TEXT, "my_format_bytes({})", _double)
formula("FORMAT_PICO_TIME", TEXT, "my_format_pico_time({})", _double)


@function("MOD", lambda types, arguments: remainder_type(*map(types.number, arguments)))
def _mod(lowering: Lowering, arguments: Arguments) -> Node:
    dividend, divisor = (number(lowering.expression(argument)) for argument in arguments)
    return remainder(lowering, dividend, divisor)


formula("POW POWER", DOUBLE, "my_finite(pow({}, {}))", _double, _double)
formula("EXP", DOUBLE, "my_finite(exp({}))", _double)
formula("COT", DOUBLE, "my_finite(cot({}))", _double)
formula("DEGREES", DOUBLE, "my_finite(degrees({}))", _double)


@over_values("ATAN ATAN2", DOUBLE, _double, _double)
def _arc_tangent(*operands: Node) -> Node:
    """Translate ``ATAN(x)`` or ``ATAN(y, x)``. ATAN2 is a synonym for both forms."""
    engine_function = "atan" if len(operands) == 1 else "atan2"
    return call(engine_function, *operands)


@over_values("LOG", DOUBLE, _double, _double)
def _log(*operands: Node) -> Node:
    """Translate ``LOG(x)``, which is the natural logarithm, or ``LOG(base, x)``."""
    macro = "my_ln" if len(operands) == 1 else "my_log"
    return call(macro, *operands)


@over_values("PI", DOUBLE)
def _pi() -> Typed:
    # MySQL displays 3.141593, but uses the full precision in arithmetic.
    return Typed(sql("round(pi(), 6)"), DOUBLE, exact=sql("pi()"))


def _digits(value: Typed) -> Typed:
    """Convert an argument of CONV, BIN or OCT to a string. A hexadecimal literal counts as its number."""
    if value.kind is Kind.BINARY and value.exact:
        value = number(value)
    return as_text(value)


formula("BIN", TEXT, "my_conv({}, 10, 2)", _digits)
formula("OCT", TEXT, "my_conv({}, 10, 8)", _digits)
formula("CONV", TEXT, "my_conv({}, {}, {})", _digits, integer, integer)


@function("RAND", DOUBLE, is_deterministic=False)
def _random(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate RAND() or RAND(seed).

    A constant seed starts one sequence that continues across all rows. If the seed refers to a column, the
    generator is reseeded for each row.
    """
    if not arguments:
        return sql("random()")

    (seed_argument,) = arguments
    lowering.random_series += 1
    series_id = 0 if seed_argument.find(exp.Column) else lowering.random_series
    seed = sql("coalesce({}, 0)", integer(lowering.expression(seed_argument)))

    # The last argument prevents DuckDB from treating the call as a constant and evaluating it only once.
    return call("my_next_random", constant(series_id), seed, sql("random()"))


@function("FORMAT", TEXT)
def _format(lowering: Lowering, arguments: Arguments) -> Node:
    """Translate ``FORMAT(value, places [, locale])``: ``FORMAT(1234.5, 2, 'de_DE')`` is 1.234,50."""
    operands = [lowering.expression(argument) for argument in arguments]
    value = number(operands[0])
    places = integer(operands[1])
    if len(operands) > 2:
        # A NULL locale is reported as unknown, and does not make the result NULL.
        locale = sql("coalesce({}, 'NULL')", as_text(operands[2]))
    else:
        locale = constant("en_US")

    if value.kind is Kind.DOUBLE:
        return call("my_format_double", value.double, places, locale)
    # An exact number is passed as a string, which keeps all of its digits.
    return call("my_format", as_text(unrounded(value)), places, locale)


# --- RAND() in Python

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


# --- formatting in Python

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
