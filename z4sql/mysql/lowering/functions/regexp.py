"""Implements the REGEXP functions. MySQL manual: Regular Expressions; Server Errors (ER_REGEXP_*).

MySQL uses ICU's syntax. The `regex` package supports nearly all of it, including lookaround and
backreferences, and is run with a timeout. Most patterns are simple enough for DuckDB's RE2, which gives the
same result faster.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice
from math import prod
from sys import getsizeof
from typing import Final

import regex
from sqlglot import exp

from z4sql.mysql.binder.expression_types import BOOL, INT, common_type
from z4sql.mysql.errors import UdfError, mysql_error, udf_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.expressions import Lowering
from z4sql.mysql.lowering.functions.json_documents import is_content
from z4sql.mysql.lowering.functions.python_code import in_python
from z4sql.mysql.lowering.functions.registry import Arguments, TypeRule, function
from z4sql.mysql.lowering.functions.strings import same_type
from z4sql.mysql.lowering.tree import Node, Operand, call, constant, sql
from z4sql.mysql.lowering.typed import Typed, as_bytes, as_text, constant_text, integer
from z4sql.mysql.memory import PACKET_BYTES, reserve
from z4sql.mysql.values.types import Kind

_MATCH_TIMEOUT_S: Final = 0.2
"""Maximum CPU seconds for matching one string, comparable to MySQL's ``regexp_time_limit``."""
_MAX_PATTERN: Final = 4_000
"""Maximum characters in a pattern. Compiling takes about 20 microseconds per character."""
_MAX_REPEATED: Final = 50_000
"""Maximum product of the repetition counts in a pattern that has repeated groups."""
_MAX_REQUIRED: Final = 100_000
"""Maximum sum of the minimum repetition counts in a pattern."""
_MAX_COUNT: Final = 0xFFFFFF
"""The largest repetition count that ICU can represent."""
_PLAIN: Final = re.compile(
    r"""(?:[\w ,;:@/=<>"'%&~!.|)^-]|\((?!\?)|[*+?](?![*+?])|\\[^\w]|\[\^?[\w .:@/-]+\])*""", re.ASCII
)
_FOLDED: Final = re.compile("ss|f[fil]|st", re.IGNORECASE)
"""Letter sequences that case-insensitively match a single character, such as "ss" for "ß"."""
_NO_GROUP: Final = re.compile(r"\(\?(?![:>#=!]|<[=!A-Za-z]|[ismwx-]*[:)])|\(\*")
_NO_INTERVAL: Final = re.compile(r"\{(?!\d+(?:,\d*)?\})")
_ESCAPED: Final = re.compile(r"\\[pPNx]\{[^}]*\}|\\.|\[\^?\]?(?:\\.|\[:\^?\w+:\]|[^\]\\])*\]", re.DOTALL)
"""Pattern for escapes and character classes, which are masked before operators are checked."""
_ESCAPED_OR_DOT: Final = re.compile(rf"{_ESCAPED.pattern}|\.", re.DOTALL)
_DOT_ALL: Final = re.compile(r"\(\?[imwx]*s")
_NOT_LINE_END: Final = "[^\\n-\\r\x85\u2028\u2029]"

_ERROR_CODES: Final = {
    ErrorCode.REGEXP_MISMATCHED_PAREN: r"missing \)|unbalanced parenthesis",
    ErrorCode.REGEXP_MISSING_CLOSE_BRACKET: r"unterminated character set",
    ErrorCode.REGEXP_BAD_ESCAPE_SEQUENCE: r"bad escape|incomplete escape",
    ErrorCode.REGEXP_MAX_LT_MIN: r"min repeat",
    ErrorCode.REGEXP_INVALID_RANGE: r"bad character range",
    ErrorCode.REGEXP_INVALID_BACK_REF: r"invalid group reference",
    ErrorCode.REGEXP_INVALID_CAPTURE_GROUP_NAME: r"unknown group",
    ErrorCode.REGEXP_ILLEGAL_ARGUMENT: r"unknown property|undefined character",
    ErrorCode.REGEX_NUMBER_TOO_BIG: r"repeat count too big",
}
"""For each MySQL error number, a pattern for the corresponding error messages of `regex`."""


@lru_cache(maxsize=256)
def _compile(pattern: str, mode: str, name: str) -> regex.Pattern[str]:
    """Compile a MySQL regular expression for the SQL function ``name``.

    ``mode`` holds the letters of the ``match_type`` argument. If it has both ``c`` and ``i``, the last one
    applies.

    Raises:
        UdfError: If the mode or the pattern is invalid, or if the pattern is too large.
    """
    if set(mode) - set("cimnu"):
        raise udf_error(ErrorCode.WRONG_ARGUMENTS, name)
    if not pattern or "[[:<:]]" in pattern or "[[:>:]]" in pattern:
        raise udf_error(ErrorCode.REGEXP_ILLEGAL_ARGUMENT)
    if len(pattern) > _MAX_PATTERN:
        raise udf_error(ErrorCode.REGEXP_PATTERN_TOO_BIG)
    operators = _ESCAPED.sub(lambda found: "x" * len(found[0]), pattern)
    problem = _NO_GROUP.search(operators)
    if problem is not None:
        raise _syntax(pattern, problem.start() + 1)
    if _NO_INTERVAL.search(operators, 1):
        raise udf_error(ErrorCode.REGEXP_BAD_INTERVAL)
    _check_repetitions(operators)
    cases = [letter for letter in mode if letter in "ci"]
    flags = regex.V1 | (regex.IGNORECASE if cases and cases[-1] == "i" else 0)
    flags |= (regex.MULTILINE if "m" in mode else 0) | (regex.DOTALL if "n" in mode else 0)
    written = re.sub(r"\\k<(\w+)>|\\x\{([0-9A-Fa-f]{1,6})\}", _translate_escape, pattern)
    try:
        regex.compile(written, flags)  # An error must report its position in the original pattern.
        dots_differ = not set(mode) & set("nu") and not _DOT_ALL.search(operators)
        return regex.compile(_translate_dots(written) if dots_differ else written, flags)
    except regex.error as error:
        for code, words in _ERROR_CODES.items():
            if re.search(words, str(error)):
                raise udf_error(code) from error
        raise _syntax(pattern, getattr(error, "pos", None) or 0) from error
    except RecursionError as error:
        raise udf_error(ErrorCode.REGEXP_STACK_OVERFLOW) from error


def _check_repetitions(operators: str) -> None:
    """Raise `UdfError` if the counts are too large. `regex` compiles a copy for each required repetition."""
    required = [int(count) for count in re.findall(r"\{(\d+)", operators)]
    if max(required, default=0) > _MAX_COUNT:
        raise udf_error(ErrorCode.REGEX_NUMBER_TOO_BIG)
    repeated = prod(int(count) for count in re.findall(r"\)\{(?:\d+,)?(\d{1,9})", operators))
    most = max((int(count) for count in re.findall(r"[{,](\d{1,9}),?\}", operators)), default=1)
    if sum(required) > _MAX_REQUIRED or (repeated > 1 and repeated * most > _MAX_REPEATED):
        raise udf_error(ErrorCode.REGEXP_PATTERN_TOO_BIG)


def _translate_dots(pattern: str) -> str:
    """Rewrite each ``.`` wildcard in a regular expression so that it does not match a line terminator.

    The line terminators are line feed, vertical tab, form feed, carriage return, U+0085, U+2028 and U+2029.
    """
    return _ESCAPED_OR_DOT.sub(lambda found: _NOT_LINE_END if found[0] == "." else found[0], pattern)


def _translate_escape(found: re.Match[str]) -> str:
    """Rewrite an ICU named backreference or hexadecimal escape in the syntax of `regex`."""
    return f"(?P={found[1]})" if found[1] else f"\\U{found[2]:>08}"


def _syntax(pattern: str, at: int) -> UdfError:
    line, character = pattern.count("\n", 0, at) + 1, at - pattern.rfind("\n", 0, at)
    return udf_error(ErrorCode.REGEXP_RULE_SYNTAX, line, character)


def _matches(  # noqa: PLR0917 - as above
    text: str, pattern: str, position: int, mode: str, name: str, max_overrun: int = 1
) -> Iterator[regex.Match[str]]:
    """Yield the matches in ``text``, starting at the 1-based ``position``.

    ``position`` may exceed the length of the string by at most ``max_overrun``.

    Raises:
        UdfError: If the pattern is invalid, the position is out of range (3686), or matching times out
            (3699).
    """
    found = _compile(pattern, mode, name)
    if position < 1 or position > max(len(text) + max_overrun, 1):
        raise udf_error(ErrorCode.REGEXP_INDEX_OUTOFBOUNDS_ERROR)
    try:
        yield from found.finditer(text, position - 1, timeout=_MATCH_TIMEOUT_S, concurrent=True)
    except TimeoutError as error:
        raise udf_error(ErrorCode.REGEXP_TIME_OUT) from error


def _find_occurrence(matches: Iterator[regex.Match[str]], occurrence: int) -> regex.Match[str] | None:
    return next(islice(matches, max(occurrence, 1) - 1, None), None)


@in_python("my_regexp_like", memory_factor=8)
def regexp_like(text: str, pattern: str, mode: str) -> bool:
    """Implement REGEXP_LIKE: return whether ``pattern`` matches anywhere in ``text``."""
    return any(True for _ in _matches(text, pattern, 1, mode, "regexp_like"))


@in_python("my_regexp_instr", memory_factor=8)
def regexp_instr(  # noqa: PLR0917 - MySQL's parameters
    text: str, pattern: str, position: int, occurrence: int, return_option: int, mode: str
) -> int:
    """Implement REGEXP_INSTR: return the 1-based position of a match, or 0 if there is none.

    If ``return_option`` is 1, the result is the position after the end of the match instead of its start.
    """
    if return_option not in (0, 1):
        raise UdfError(
            ErrorCode.WRONG_ARGUMENTS, "Incorrect arguments to regexp_instr: return_option must be 1 or 0."
        )
    found = _find_occurrence(_matches(text, pattern, position, mode, "regexp_instr", 0), occurrence)
    return 0 if found is None else found.span()[return_option] + 1


@in_python("my_regexp_substr", memory_factor=8)
def regexp_substr(text: str, pattern: str, position: int, occurrence: int, mode: str) -> str | None:
    """Implement REGEXP_SUBSTR: return the given occurrence of a match, or None if there is none."""
    _require_position(position, "regexp_substr")
    found = _find_occurrence(_matches(text, pattern, position, mode, "regexp_substr"), occurrence)
    return None if found is None else found[0]


@in_python("my_regexp_replace", memory_factor=8)
def regexp_replace(  # noqa: PLR0917 - MySQL's parameters
    text: str, pattern: str, new: str, position: int, occurrence: int, mode: str
) -> str:
    """Implement REGEXP_REPLACE: replace one match with ``new``, or all matches if ``occurrence`` is 0."""
    _require_position(position, "regexp_replace")
    first, last = (max(occurrence, 1) - 1, max(occurrence, 1)) if occurrence else (0, None)
    # The result is joined afterward, because work inside the loop counts toward the timeout for matching.
    pieces: list[str] = []
    length = end = 0
    for match in islice(_matches(text, pattern, position, mode, "regexp_replace"), first, last):
        piece = text[end : match.start()] + _replacement(match, new)
        reserve(getsizeof(piece))
        pieces.append(piece)
        length, end = length + len(piece), match.end()
        if length > PACKET_BYTES:
            raise udf_error(ErrorCode.REGEXP_BUFFER_OVERFLOW)
    reserve(3 * length)
    return "".join([*pieces, text[end:]])


def _require_position(position: int, name: str) -> None:
    if position < 1:
        raise udf_error(ErrorCode.WRONG_PARAMETERS_TO_NATIVE_FCT, name)


_REFERENCE: Final = re.compile(r"\\u([0-9A-Fa-f]{4})|\\(.|$)|\$(\d+)|\$\{(\w+)\}|(\$)", re.DOTALL)


def _expand_numbered_reference(match: regex.Match[str], digits: str) -> str:
    """Return the group that the leading `digits` select, followed by the remaining digits."""
    group = int(digits[0])
    if group > match.re.groups:
        raise udf_error(ErrorCode.REGEXP_INDEX_OUTOFBOUNDS_ERROR)

    used = 1
    for digit in digits[1:]:
        longer_group = 10 * group + int(digit)
        if longer_group > match.re.groups:
            break
        group = longer_group
        used += 1
    return (match[group] or "") + digits[used:]


def _replacement(match: regex.Match[str], new: str) -> str:
    """Expand the group references and escapes in the replacement string ``new``.

    A reference such as ``$1`` consumes as many digits as form a valid group number. A backslash escapes the
    next character.
    """

    def expanded(part: re.Match[str]) -> str:
        code, letter, number, name, _ = part.groups()
        if code is not None or letter is not None:
            return chr(int(code, 16)) if code else letter
        if number is not None:
            return _expand_numbered_reference(match, number)
        if name not in match.re.groupindex:
            raise udf_error(ErrorCode.REGEXP_INVALID_CAPTURE_GROUP_NAME)
        return match[name] or ""

    if "$" not in new and "\\" not in new:
        return new
    reserve(2 * new.count("$") * max(map(len, (match[0], *match.groups("")))))
    return _REFERENCE.sub(expanded, new)


def _operands(lowering: Lowering, nodes: Arguments, name: str) -> tuple[Operand, Operand, str]:
    """Translate the string and pattern arguments of the REGEXP function ``name``.

    A BLOB is matched bytewise, with each byte treated as one character.

    Returns:
        The string, the pattern, and ``c`` if matching is case-sensitive by default or ``i`` if it is not.

    Raises:
        SqlError: If a binary string other than a BLOB is combined with a nonbinary string (3995).
    """
    value, pattern = (lowering.expression(node) for node in nodes[:2])
    is_content_alone = name != "regexp_replace" and is_content(nodes[0])
    if value.kind is Kind.BINARY and (pattern.kind is Kind.BINARY or is_content_alone):
        text = call("my_latin1", as_bytes(value))
        known = constant_text(pattern)
        sought = (
            call("my_latin1", as_bytes(pattern))
            if known is None
            else constant(known.encode().decode("latin-1"))
        )
        return text, sought, "c"
    if (value.kind is Kind.BINARY) != (pattern.kind is Kind.BINARY) and Kind.NULL not in (
        value.kind,
        pattern.kind,
    ):
        charsets = ("binary", "utf8mb4_0900_ai_ci")
        one, other = charsets if value.kind is Kind.BINARY else charsets[::-1]
        raise mysql_error(ErrorCode.CHARACTER_SET_MISMATCH, one, other, name)
    value, pattern = as_text(value), as_text(pattern)
    collation = common_type([value.type, pattern.type]).collation
    return value, pattern, "i" if collation.ignores_case else "c"


def _mode(lowering: Lowering, letter: str, nodes: Sequence[exp.Expression], at: int) -> Operand:
    argument = as_text(lowering.expression(nodes[at])) if len(nodes) > at else None
    return constant(letter) if argument is None else sql("{} || {}", constant(letter), argument)


@function("REGEXP_LIKE", BOOL)
def _regexp_like(lowering: Lowering, arguments: Arguments) -> Node:
    text, pattern, letter = _operands(lowering, arguments, "regexp_like")
    known = constant_text(pattern) if isinstance(pattern, Typed) else None
    if known is not None and len(arguments) == 2:
        _compile(known, letter, "regexp_like")
        plain, is_end = known.removesuffix("$"), known.endswith("$") and not known.endswith("\\$")
        if (
            _PLAIN.fullmatch(plain)
            and (letter == "c" or not _FOLDED.search(plain))
            and (is_end or plain == known)
        ):
            ending = r"(?:\r\n|[\n-\r])?$" if is_end else ""
            return call("regexp_matches", text, constant(_translate_dots(plain) + ending), constant(letter))
    return call("my_regexp_like", text, pattern, _mode(lowering, letter, arguments, 2))


def _search(name: str, result_type: TypeRule, texts: int, defaults: Sequence[int]) -> None:
    """Register a REGEXP function that is implemented in Python.

    It takes ``texts`` string arguments, then optional integers with the given ``defaults``, and then an
    optional ``match_type``.
    """
    numbers_end = texts + len(defaults)

    @function(name, result_type)
    def handler(lowering: Lowering, arguments: Arguments) -> Node:
        text, pattern, letter = _operands(lowering, arguments, name.lower())
        new = [as_text(lowering.expression(node)) for node in arguments[2:texts]]
        numbers = [integer(lowering.expression(node)) for node in arguments[texts:numbers_end]]
        mode = _mode(lowering, letter, arguments, numbers_end)
        found = call(f"my_{name.lower()}", text, pattern, *new, *numbers, *defaults[len(numbers) :], mode)
        return call("my_octets", found) if lowering.result_type.kind is Kind.BINARY else found


_search("REGEXP_INSTR", INT, 2, (1, 1, 0))
_search("REGEXP_SUBSTR", same_type, 2, (1, 1))
_search("REGEXP_REPLACE", same_type, 3, (1, 0))
