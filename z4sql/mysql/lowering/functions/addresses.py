"""Implements the functions for IP addresses and UUIDs. MySQL manual: Miscellaneous Functions."""

import re
import struct

from z4sql.mysql.binder.expression_types import BYTES, INT, TEXT
from z4sql.mysql.errors import UdfError
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import declare_unsupported, formula, function
from z4sql.mysql.lowering.tree import Node, sql
from z4sql.mysql.lowering.typed import as_text, integer
from z4sql.mysql.values.digits import read_digits
from z4sql.mysql.values.warnings import truncate_for_message, warn

formula("INET_ATON", INT, "my_inet_aton({})", as_text)
formula("INET_NTOA", TEXT, "my_inet_ntoa({})", integer)
formula("UUID_TO_BIN", BYTES, "my_uuid_to_bin({}, coalesce({}, 0))", as_text, integer)
declare_unsupported(
    "INET6_ATON INET6_NTOA IS_IPV4 IS_IPV6 IS_IPV4_COMPAT IS_IPV4_MAPPED",
    "store addresses as strings and match them with REGEXP or LIKE",
)
declare_unsupported(
    "BIN_TO_UUID IS_UUID", "use HEX() to convert a UUID to a string, and REGEXP to validate it"
)


@function("UUID", TEXT, is_deterministic=False)
def _uuid(_lowering: Lowering, _arguments: object) -> Node:
    return sql("uuid()::varchar")


@in_python("my_inet_aton", warns=True)
def inet_aton(text: str) -> int | None:
    """Implement INET_ATON: convert an IPv4 address to an integer, or return None if it is invalid.

    Missing middle parts and empty parts count as zero, so ``127.1`` means ``127.0.0.1``.
    """
    parts = [part or "0" for part in text.split(".")]
    are_octets = all(part.isdecimal() and part.isascii() and read_digits(part) < 256 for part in parts)
    if not text or text.endswith(".") or len(parts) > 4 or not are_octets:
        warn(ErrorCode.WRONG_VALUE_FOR_TYPE, _describe_incorrect(f"'{text}'", "inet_aton"))
        return None

    *leading, last = map(read_digits, parts)
    missing = [0] * (4 - len(parts))
    return int.from_bytes([*leading, *missing, last], "big")


@in_python("my_inet_ntoa", warns=True)
def inet_ntoa(number: int) -> str | None:
    if not 0 <= number < 2**32:
        warn(ErrorCode.WRONG_VALUE_FOR_TYPE, f"Incorrect integer value: '{number}' for function inet_ntoa")
        return None
    return ".".join(map(str, number.to_bytes(4, "big")))


_DASHED_UUID = "-".join(f"[0-9A-Fa-f]{{{length}}}" for length in (8, 4, 4, 4, 12))
_UUID = re.compile(rf"[0-9A-Fa-f]{{32}}|{_DASHED_UUID}|\{{{_DASHED_UUID}\}}")
"""MySQL's three forms of a UUID: only digits, with dashes, and with dashes inside braces."""


@in_python("my_uuid_to_bin")
def uuid_to_bin(text: str, swap: int) -> bytes:
    """Implement UUID_TO_BIN: convert a UUID string to 16 bytes.

    If ``swap`` is nonzero, the time-low and time-high fields are swapped, so that the most significant comes
    first.

    Raises:
        UdfError: If the string is not a valid UUID (1411).
    """
    if not _UUID.fullmatch(text):
        raise UdfError(ErrorCode.WRONG_VALUE_FOR_TYPE, _describe_incorrect(text, "uuid_to_bin"))

    digits = text.strip("{}").replace("-", "")
    data = bytes.fromhex(digits)
    if not swap:
        return data

    time_low, time_mid, time_high, rest = struct.unpack("4s 2s 2s 8s", data)
    return b"".join([time_high, time_mid, time_low, rest])


def _describe_incorrect(value: str, function: str) -> str:
    return f"Incorrect string value: '{truncate_for_message(value)}' for function {function}"
