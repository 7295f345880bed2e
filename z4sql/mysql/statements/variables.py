"""Validates values for system variables: SQL modes, character sets, time zones, enums and ranges.

See "Server System Variables", "Server SQL Modes" and "MySQL Server Time Zone Support" in the MySQL manual.
"""

from datetime import tzinfo
from decimal import Decimal

from z4sql.mysql.dictionary.charsets import character_set, collation
from z4sql.mysql.dictionary.system_variables import RANGES, WORDS, Value, Variable
from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.values.temporal import find_time_zone
from z4sql.mysql.values.types import Scalar
from z4sql.mysql.values.warnings import RaisedCondition

_ANY = (0, 2**64 - 1)
_MAX_TIMESTAMP = 2**31 - 1
_SWITCH = {"ON": 1, "OFF": 0}
_MODES = (
    *("REAL_AS_FLOAT", "PIPES_AS_CONCAT", "ANSI_QUOTES", "IGNORE_SPACE", "", "ONLY_FULL_GROUP_BY"),
    *("NO_UNSIGNED_SUBTRACTION", "NO_DIR_IN_CREATE", *("",) * 10, "ANSI", "NO_AUTO_VALUE_ON_ZERO"),
    *("NO_BACKSLASH_ESCAPES", "STRICT_TRANS_TABLES", "STRICT_ALL_TABLES", "NO_ZERO_IN_DATE", "NO_ZERO_DATE"),
    *("ALLOW_INVALID_DATES", "ERROR_FOR_DIVISION_BY_ZERO", "TRADITIONAL", "NO_AUTO_CREATE_USER"),
    *("HIGH_NOT_PRECEDENCE", "NO_ENGINE_SUBSTITUTION", "PAD_CHAR_TO_FULL_LENGTH", "TIME_TRUNCATE_FRACTIONAL"),
)
"""The `sql_mode` flags, indexed by their bit position in the numeric form."""
_UNSUPPORTED_MODES = frozenset(
    {
        *("NO_BACKSLASH_ESCAPES", "HIGH_NOT_PRECEDENCE", "ALLOW_INVALID_DATES", "NO_UNSIGNED_SUBTRACTION"),
        "TIME_TRUNCATE_FRACTIONAL",
    }
)
"""The modes that are rejected because they change expression semantics in ways z4 does not implement."""
_COMBINED = {
    "ANSI": ("REAL_AS_FLOAT", "PIPES_AS_CONCAT", "ANSI_QUOTES", "IGNORE_SPACE", "ONLY_FULL_GROUP_BY"),
    "TRADITIONAL": (
        *("STRICT_TRANS_TABLES", "STRICT_ALL_TABLES", "NO_ZERO_IN_DATE", "NO_ZERO_DATE"),
        *("ERROR_FOR_DIVISION_BY_ZERO", "NO_ENGINE_SUBSTITUTION"),
    ),
}
"""The combination modes, and the modes that each of them implies."""
_FIXED = frozenset({"default_week_format", "div_precision_increment"})
"""The system variables that can only be set to their default, because z4 implements no other value."""


def validate_variable(variable: Variable, value: Scalar) -> Value:
    """Validate `value` for a system variable, and return it in the form in which it is stored.

    A number outside the variable's range is clamped.

    Raises:
        SqlError: If the value (1231) or its type (1232) is invalid, or it names an unknown time zone (1298),
            character set (1115) or collation (1273).
    """
    name = variable.name
    if variable.boolean:
        return _switch(name, value)
    if name.startswith("character_set_"):
        return _character_set(name, value)
    if name.startswith(("collation_", "default_collation_")):
        return _collation(name, value)
    if name in WORDS:
        return _word(name, value)
    if name in _FIXED and value != variable.default:
        raise _wrong_value(name, value)

    match name:
        case "sql_mode":
            return _sql_mode(value)
        case "time_zone":
            return _time_zone(value)
        case "timestamp":
            return _timestamp(value)
        case "lc_time_names" if not str(value).startswith("en_"):
            # Only English month and day names are supported.
            raise mysql_error(ErrorCode.UNKNOWN_LOCALE, value)
        case _:
            return _like_default(variable, value)


def clamp_warning(variable: Variable, requested: Scalar, stored: Value) -> list[RaisedCondition]:
    """Return the warnings for assigning `requested` to a system variable that stored `stored` instead.

    The list has one truncation warning (1292) if a number was clamped to the variable's range. Otherwise it
    is empty.
    """
    if not isinstance(requested, (int, float, Decimal)) or not isinstance(stored, (int, float)):
        return []
    if requested == stored or variable.boolean:
        return []

    message = f"Truncated incorrect {variable.name} value: '{requested}'"
    return [RaisedCondition(ErrorCode.TRUNCATED_WRONG_VALUE, message)]


def _like_default(variable: Variable, value: Scalar) -> Value:
    """Convert `value` to the type of the variable's default, and clamp a number to the variable's range."""
    least, greatest = RANGES.get(variable.name, _ANY)
    match variable.default:
        case int():
            if not isinstance(value, int):
                raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, variable.name)
            return max(least, min(greatest, value))
        case float():
            if not isinstance(value, (int, float, Decimal)):
                raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, variable.name)
            return float(max(least, min(greatest, value)))
        case _:
            return None if value is None else str(value)


def _timestamp(value: Scalar) -> Value:
    if not isinstance(value, (int, float, Decimal)):
        raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, "timestamp")
    if not 0 <= value <= _MAX_TIMESTAMP:
        raise _wrong_value("timestamp", value)
    return float(value)


def _wrong_value(name: str, value: Scalar) -> SqlError:
    display_value = "NULL" if value is None else value
    return mysql_error(ErrorCode.WRONG_VALUE_FOR_VAR, name, display_value)


def _switch(name: str, value: Scalar) -> Value:
    if isinstance(value, (float, Decimal)):
        raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, name)
    wanted = value if isinstance(value, int) else _SWITCH.get(str(value).upper())
    if wanted not in (0, 1):
        raise _wrong_value(name, value)
    return wanted


def _word(name: str, value: Scalar) -> Value:
    """Return the word of an enumerated variable that `value` selects, by index or by name."""
    words = WORDS[name]
    if isinstance(value, int):
        if 0 <= value < len(words):
            return words[value]
        raise _wrong_value(name, value)

    for word in words:
        if str(value).casefold() == word.casefold():
            return word

    if name.endswith("storage_engine") and value is not None:
        raise mysql_error(ErrorCode.UNKNOWN_STORAGE_ENGINE, value)
    raise _wrong_value(name, value)


def _time_zone(value: Scalar) -> Value:
    if value is None:
        raise _wrong_value("time_zone", value)
    if not isinstance(value, str):
        raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, "time_zone")

    time_zone(value)  # This raises if the time zone is unknown.
    return "SYSTEM" if value.upper() == "SYSTEM" else value


def resolve_collation(value: Scalar) -> tuple[str, str]:
    """Return the canonical name of the collation called `value`, and the name of its character set.

    Raises:
        SqlError: If the collation is unknown (1273).
    """
    known = collation(str(value))
    if known is None:
        raise mysql_error(ErrorCode.UNKNOWN_COLLATION, value)
    return known


def _character_set(name: str, value: Scalar) -> Value:
    if value is None and name == "character_set_results":
        return None
    if value is None:
        raise _wrong_value(name, value)
    return character_set(str(value))


def _collation(name: str, value: Scalar) -> Value:
    if value is None:
        raise _wrong_value(name, value)
    canonical_name, _ = resolve_collation(value)
    return canonical_name


def _sql_mode(value: Scalar) -> Value:
    """Validate a `sql_mode` string or bit mask, and return its modes comma-separated in bit order.

    See "Server SQL Modes" in the MySQL manual.
    """
    if value is None:
        raise _wrong_value("sql_mode", value)

    if isinstance(value, int):
        if value >> len(_MODES):
            raise _wrong_value("sql_mode", value)
        # An unused bit becomes "?", which is rejected below.
        requested = [mode or "?" for bit, mode in enumerate(_MODES) if value & (1 << bit)]
    elif isinstance(value, str):
        requested = [written.strip() for written in value.split(",") if written.strip()]
    else:
        raise mysql_error(ErrorCode.WRONG_TYPE_FOR_VAR, "sql_mode")

    enabled: set[str] = set()
    for written in requested:
        mode = written.upper()
        if mode in _UNSUPPORTED_MODES or mode not in _MODES:
            raise _wrong_value("sql_mode", written)
        enabled.add(mode)
        enabled.update(_COMBINED.get(mode, ()))

    return ",".join(mode for mode in _MODES if mode in enabled)


def time_zone(name: str) -> tzinfo:
    """Return the time zone called `name`.

    Raises:
        SqlError: If the time zone is unknown (1298).
    """
    zone = find_time_zone(name)
    if zone is None:
        raise mysql_error(ErrorCode.UNKNOWN_TIME_ZONE, name)
    return zone
