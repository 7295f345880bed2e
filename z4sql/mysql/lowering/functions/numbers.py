"""Translates numeric functions and formats numbers. MySQL manual: Mathematical Functions; FORMAT()."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from decimal import ROUND_HALF_UP, Context, Decimal
from functools import partial, reduce
from itertools import takewhile
from math import isfinite
from typing import Final

from sqlglot import exp

from z4sql.mysql.binder.expression_types import DOUBLE, INT, NUMBERS, TEXT, Types, decimal, numeric
from z4sql.mysql.binder.fold import ConstantFolder, Null, Number, to_number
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


def _rounding_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the numeric type of the value to round. Temporal and other non-numeric values are DOUBLE."""
    type_ = types.of(arguments[0])
    return numeric(type_) if type_.kind in NUMBERS or type_.kind is Kind.NULL else DOUBLE


def _rounding_operand(value: Typed) -> Typed:
    converted = number(value)
    return converted if value.kind in NUMBERS or value.kind is Kind.NULL else Typed(converted.double, DOUBLE)


def _places(context: StatementContext, arguments: Arguments) -> int | Null | None:
    """Return the number of decimal places for ROUND or TRUNCATE, or None if it is not a constant."""
    known = (
        ConstantFolder(context).fold_without_engine(arguments[1])
        if len(arguments) > 1
        else Number(Decimal(0))
    )
    if isinstance(known, Null):
        return known
    found = to_number(known)
    if found is None:
        return None
    # Converting a number such as 1e9999999 to an integer would hold the GIL for hours.
    limit = Decimal(_DOUBLE_DIGITS)
    return int(max(min(found, limit), -limit).to_integral_value(ROUND_HALF_UP))


def _type_to_places(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of ROUND or TRUNCATE, whose scale never exceeds that of the argument.

    MySQL manual: Mathematical Functions.
    """
    type_, places = _rounding_type(types, arguments), _places(types.context, arguments)
    if type_.kind is Kind.DECIMAL and isinstance(places, int):
        return decimal(min(places, type_.scale))
    return type_


def _round_or_truncate(
    lowering: Lowering, arguments: Arguments, cut: Callable[[Typed, int], Node], macro: str
) -> Node:
    """Translate ROUND or TRUNCATE.

    ``cut`` reduces an exact number to a given number of decimal places, and ``macro`` names the SQL macro
    that does the same for doubles.
    """
    value, places = _rounding_operand(lowering.expression(arguments[0])), _places(lowering.context, arguments)
    type_ = engine_type(lowering.result_type)
    if isinstance(places, Null):
        return sql("null::{}", type_)
    if isinstance(places, int):
        if value.kind is Kind.DOUBLE:
            return call(macro, value, places)
        return sql("{}::{}", cut(unrounded(value), max(min(places, value.type.scale), -MAX_DIGITS)), type_)
    wanted = integer(lowering.expression(arguments[1]))
    if value.kind is Kind.DOUBLE:
        bounded = sql("greatest(least({0}, {1}), -{1})", wanted, _DOUBLE_DIGITS)
        return call("my_placed", wanted, call(macro, value, bounded))
    # DuckDB rounds decimals only to a constant number of places, so generate a branch for each number.
    scale = value.type.scale
    cases = [clause("when {} then {}::{}", at, cut(value, at), type_) for at in range(-MAX_DIGITS, scale)]
    bounded = sql("greatest(least({}, {}), -{})", wanted, scale, MAX_DIGITS)
    rounded = clause("(case {} {} else {} end)", bounded, join_operands(" ", cases), value)
    return call("my_placed", wanted, rounded)


def _build_round(value: Typed, digits: int) -> Node:
    exact = value.node if value.kind is Kind.DECIMAL else sql("{}::decimal(20,0)", value)
    return sql("round({}, {})", exact, digits)


def _build_truncate(value: Typed, digits: int) -> Node:
    scale = value.type.scale
    if digits >= scale:
        return sql("{}::decimal(38,{})", value, scale)
    size = f"decimal({abs(digits) + 1},{max(digits, 0)})"
    unit = sql("{}::{}", constant(Decimal(1).scaleb(-digits)), size)
    # The remainder has the sign of the dividend, so subtracting it truncates toward zero.
    return sql("({0}::decimal(38,{1}) - {0}::decimal(38,{1}) % {2})", value, scale, unit)


declare("ROUND", _type_to_places, lower=partial(_round_or_truncate, cut=_build_round, macro="my_round"))
declare(
    "TRUNCATE", _type_to_places, lower=partial(_round_or_truncate, cut=_build_truncate, macro="my_truncated")
)


def _ceil_or_floor_type(types: Types, arguments: Arguments) -> SqlType:
    """Return the type of CEIL or FLOOR. A DECIMAL gives an integer if all its values fit in 64 bits."""
    type_ = _rounding_type(types, arguments)
    if type_.kind is not Kind.DECIMAL:
        return type_
    return INT if 0 < type_.length - type_.scale < _INT_DIGITS else decimal(0)


def _ceil_or_floor(names: str, name: str) -> None:
    @function(names, _ceil_or_floor_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        value = unrounded(_rounding_operand(lowering.expression(arguments[0])))
        if value.kind is not Kind.DECIMAL:
            return call(name, value) if value.kind is Kind.DOUBLE else value.node
        return sql("{}::{}", call(name, value), engine_type(lowering.result_type))


_ceil_or_floor("CEIL CEILING", "ceil")
_ceil_or_floor("FLOOR", "floor")


@over_values("ABS", lambda types, arguments: types.number(arguments[0]), number)
def _abs(value: Typed) -> Typed:
    return Typed(call("abs", value), value.type, None if value.exact is None else call("abs", value.exact))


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
    value, by = (number(lowering.expression(each)) for each in arguments)
    return remainder(lowering, value, by)


formula("POW POWER", DOUBLE, "my_finite(pow({}, {}))", _double, _double)
formula("EXP", DOUBLE, "my_finite(exp({}))", _double)
formula("COT", DOUBLE, "my_finite(cot({}))", _double)
formula("DEGREES", DOUBLE, "my_finite(degrees({}))", _double)


@over_values("ATAN ATAN2", DOUBLE, _double, _double)
def _arc_tangent(*sides: Node) -> Node:
    return call("atan" if len(sides) == 1 else "atan2", *sides)


@over_values("LOG", DOUBLE, _double, _double)
def _log(*values: Node) -> Node:
    return call("my_ln" if len(values) == 1 else "my_log", *values)


@over_values("PI", DOUBLE)
def _pi() -> Typed:
    return Typed(sql("round(pi(), 6)"), DOUBLE, exact=sql("pi()"))


def _digits(value: Typed) -> Typed:
    """Convert an argument of CONV, BIN or OCT to a string. A hexadecimal literal counts as its number."""
    return as_text(number(value) if value.kind is Kind.BINARY and value.exact else value)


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
    lowering.random_series += 1
    series_id = 0 if arguments[0].find(exp.Column) else lowering.random_series
    seed = sql("coalesce({}, 0)", integer(lowering.expression(arguments[0])))
    # The last argument prevents DuckDB from treating the call as a constant and evaluating it only once.
    return call("my_next_random", constant(series_id), seed, sql("random()"))


_MAX_RANDOM: Final = 0x3FFFFFFF


def _random_series(seed: int) -> Iterator[float]:
    """Yield the same sequence as MySQL's random number generator (``randominit`` and ``my_rnd``)."""
    bits = seed % 2**32
    one = (bits * 0x10001 + 55_555_555) % 2**32 % _MAX_RANDOM
    other = bits * 0x10000001 % 2**32 % _MAX_RANDOM
    while True:
        one = (one * 3 + other) % _MAX_RANDOM
        other = (one + other + 33) % _MAX_RANDOM
        yield one / _MAX_RANDOM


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
    return next(
        query_sequence(call_number, lambda: _random_series(seed)) if call_number else _random_series(seed)
    )


# FORMAT(), which formats numbers for a locale.

_MAX_DECIMALS: Final = 30
_WIDE: Final = Context(prec=400)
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


def _written(value: Decimal, locale: str) -> str:
    name = locale.lower()
    if name not in _MARKS_OF:
        warn_once(ErrorCode.UNKNOWN_LOCALE, f"Unknown locale: '{locale}'")
    if name in _INDIAN:
        whole, point, fraction = f"{value:f}".partition(".")
        return re.sub(r"(?<=\d)(?=(\d\d)*\d{3}$)", ",", whole) + point + fraction
    marks = _MARKS_OF.get(name, ",.")
    return f"{value:,f}".translate({ord(","): marks[:-1], ord("."): marks[-1]})


@function("FORMAT", TEXT)
def _format(lowering: Lowering, arguments: Arguments) -> Node:
    value, decimals, *locales = (lowering.expression(each) for each in arguments)
    value, places = number(value), integer(decimals)
    locale = sql("coalesce({}, 'NULL')", as_text(locales[0])) if locales else constant("en_US")
    if value.kind is Kind.DOUBLE:
        return call("my_format_double", value.double, places, locale)
    return call("my_format", as_text(unrounded(value)), places, locale)


@in_python("my_format", warns=True)
def format_exact(value: str, decimals: int, locale: str) -> str:
    """Implement FORMAT for an exact number that is given as a string, rounding half away from zero."""
    places = max(0, min(decimals, _MAX_DECIMALS))
    rounded = Decimal(value).quantize(Decimal(1).scaleb(-places), ROUND_HALF_UP, _WIDE)
    return _written(rounded or abs(rounded), locale)


@in_python("my_format_double", warns=True)
def format_double(value: float, decimals: int, locale: str) -> str:
    """Implement FORMAT for a double, rounding half to even."""
    places = max(0, min(decimals, _MAX_DECIMALS))
    scaled = value * 10.0**places
    rounded = round(scaled, 0) / 10.0**places if isfinite(scaled) else value
    return _written(Decimal(repr(rounded)).quantize(Decimal(1).scaleb(-places), context=_WIDE), locale)


@in_python("my_format_bytes")
def format_bytes(count: float) -> str:
    """Implement FORMAT_BYTES, which gives "1.50 KiB" for 1536. MySQL manual: Performance Schema Functions."""
    power = next((each for each in range(6, 0, -1) if abs(count) >= 1024**each), 0)
    return f"{count / 1024**power:.2f} {'KMGTPE'[power - 1]}iB" if power else f"{int(count):4d} bytes"


_TIME_UNITS: Final = {86_400e12: "d", 3_600e12: "h", 60e12: "min", 1e12: "s", 1e9: "ms", 1e6: "us", 1e3: "ns"}


@in_python("my_format_pico_time")
def format_pico_time(picoseconds: float) -> str:
    """Implement FORMAT_PICO_TIME: format a duration with a readable unit, such as "1.50 ms"."""
    size = next((each for each in _TIME_UNITS if abs(picoseconds) >= each), None)
    if size is None:
        return f"{int(picoseconds):3d} ps"
    count = picoseconds / size
    return f"{count:{'.2f' if abs(count) < 100_000 else '.2e'}} {_TIME_UNITS[size]}"


@in_python("my_conv", warns=True)
def conv(text: str, source: int, target: int) -> str | None:
    """Implement CONV: convert the number ``text`` from base ``source`` to base ``target`` (2 to 36).

    A negative ``target`` makes the result signed. An invalid base gives None. MySQL manual: CONV().
    """
    signed, source, target = target < 0, abs(source), abs(target)
    if not 2 <= source <= 36 or not 2 <= target <= 36 or not text:
        return None
    match = re.match(r"\s*([+-]?)([0-9A-Za-z]*)", text, re.ASCII)
    sign, written = match.groups() if match else ("", "")
    read = list(takewhile(lambda digit: digit < source, (int(character, 36) for character in written)))
    # Cap the value at 2**64, because parsing a million digits exactly would take minutes.
    number = reduce(lambda value, digit: min(value * source + digit, 2**64), read, 0)
    if not read or number >= 2**64:
        warn(
            ErrorCode.TRUNCATED_WRONG_VALUE,
            f"Truncated incorrect DECIMAL value: '{truncate_for_message(text)}'",
        )
    number = -number % 2**64 if sign == "-" else min(number, 2**64 - 1)
    digits, sign = "", ""
    if signed and number >= 2**63:
        number, sign = 2**64 - number, "-"
    while number:
        number, digit = divmod(number, target)
        digits = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ"[digit] + digits
    return sign + digits or "0"


@in_python("my_wide_double")
def wide_double(number: float) -> str:
    """Format a very large or very small double as MySQL does when it converts one to a string."""
    return double_text(number, TEXT_WIDTH).decode()
