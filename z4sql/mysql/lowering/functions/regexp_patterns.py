"""Compiles MySQL's regular expressions. MySQL manual: Regular Expressions; Server Errors (ER_REGEXP_*).

MySQL uses ICU's syntax. The `regex` package supports nearly all of it, including lookaround and
backreferences. Most patterns are simple enough for DuckDB's RE2, which gives the same result faster.
"""

import re
from functools import lru_cache
from math import prod
from typing import Final

import regex

from z4sql.mysql.errors import UdfError, udf_error
from z4sql.mysql.errors.codes import ErrorCode

_MAX_PATTERN: Final = 4_000
"""Maximum characters in a pattern. Compiling takes about 20 microseconds per character."""
_MAX_REPEATED: Final = 50_000
"""Maximum product of the repetition counts in a pattern that has repeated groups."""
_MAX_REQUIRED: Final = 100_000
"""Maximum sum of the minimum repetition counts in a pattern."""
_MAX_COUNT: Final = 0xFFFFFF
"""The largest repetition count that ICU can represent."""

_PLAIN: Final = re.compile(
    r"(?:"
    r"""[\w ,;:@/=<>"'%&~!.|)^-]"""  # A literal character, or one of the operators . | ) ^
    r"|\((?!\?)"  # The start of a group without options
    r"|[*+?](?![*+?])"  # A quantifier that is neither lazy nor possessive
    r"|\\[^\w]"  # An escaped character that is not a word character, such as \.
    r"|\[\^?[\w .:@/-]+\]"  # A simple character class, such as [^a-z0-9]
    r")*",
    re.ASCII,
)
"""Matches the patterns that are simple enough for RE2."""
_FOLDED: Final = re.compile("ss|f[fil]|st", re.IGNORECASE)
"""Letter sequences that case-insensitively match a single character, such as "ss" for "ß"."""
_INVALID_GROUP: Final = re.compile(r"\(\?(?![:>#=!]|<[=!A-Za-z]|[ismwx-]*[:)])|\(\*")
"""Matches the start of a group that is not in ICU's syntax, as in ``(?P<name>a)`` or ``(*SKIP)``."""
_INVALID_INTERVAL: Final = re.compile(r"\{(?!\d+(?:,\d*)?\})")
"""Matches a brace that does not start an interval such as ``{2}``, ``{2,}`` or ``{2,5}``."""
_ESCAPED: Final = re.compile(
    r"\\[pPNx]\{[^}]*\}"  # An escape with braces, such as \p{Lu}
    r"|\\."  # Any other escape
    r"|\[\^?\]?(?:\\.|\[:\^?\w+:\]|[^\]\\])*\]",  # A character class, such as [^][:alpha:]]
    re.DOTALL,
)
"""Pattern for escapes and character classes, which are masked before operators are checked."""
_ESCAPED_OR_DOT: Final = re.compile(rf"{_ESCAPED.pattern}|\.", re.DOTALL)
_ICU_ESCAPE: Final = re.compile(r"\\k<(\w+)>|\\x\{([0-9A-Fa-f]{1,6})\}")
r"""Matches the escapes that `regex` writes differently: ``\k<name>`` and ``\x{20AC}``."""
_DOT_ALL: Final = re.compile(r"\(\?[imwx]*s")
"""Matches an inline option such as ``(?s)``, which lets a dot match line terminators."""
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
def compile_pattern(pattern: str, mode: str, name: str) -> regex.Pattern[str]:
    """Compile a MySQL regular expression for the SQL function ``name``.

    ``mode`` holds the letters of the ``match_type`` argument. If it has both ``c`` and ``i``, the last one
    applies.

    Raises:
        UdfError: If the mode or the pattern is invalid, or if the pattern is too large.
    """
    if set(mode) - set("cimnu"):
        raise udf_error(ErrorCode.WRONG_ARGUMENTS, name)
    # ICU lacks the word boundaries of MySQL 5.7, [[:<:]] and [[:>:]].
    if not pattern or "[[:<:]]" in pattern or "[[:>:]]" in pattern:
        raise udf_error(ErrorCode.REGEXP_ILLEGAL_ARGUMENT)
    if len(pattern) > _MAX_PATTERN:
        raise udf_error(ErrorCode.REGEXP_PATTERN_TOO_BIG)

    # Reject what `regex` accepts but ICU does not. Masking keeps the position of each operator.
    operators = _ESCAPED.sub(lambda match: "x" * len(match[0]), pattern)
    invalid_group = _INVALID_GROUP.search(operators)
    if invalid_group is not None:
        raise _syntax_error(pattern, invalid_group.start() + 1)
    if _INVALID_INTERVAL.search(operators, pos=1):
        raise udf_error(ErrorCode.REGEXP_BAD_INTERVAL)
    _check_repetitions(operators)

    flags = _mode_flags(mode)
    translated = _ICU_ESCAPE.sub(_translate_escape, pattern)
    try:
        # Compile before the dots are expanded, so that they do not shift the position of an error.
        regex.compile(translated, flags)

        # In `regex`, a dot stops only at a line feed. ICU has more line terminators, except in mode `u`.
        dots_agree = "n" in mode or "u" in mode or _DOT_ALL.search(operators)
        if not dots_agree:
            translated = _translate_dots(translated)
        return regex.compile(translated, flags)
    except regex.error as error:
        raise _translate_error(error, pattern) from error
    except RecursionError as error:
        raise udf_error(ErrorCode.REGEXP_STACK_OVERFLOW) from error


def translate_to_re2(pattern: str, *, ignores_case: bool) -> str | None:
    """Return the equivalent of a valid ``pattern`` for RE2, or None if RE2 might match it differently."""
    body = pattern.removesuffix("$")
    if not _PLAIN.fullmatch(body) or pattern.endswith("\\$"):
        return None
    if ignores_case and _FOLDED.search(body):
        return None

    translated = _translate_dots(body)
    if pattern.endswith("$"):
        # In ICU, `$` also matches before a final line terminator.
        translated += r"(?:\r\n|[\n-\r])?$"
    return translated


def _mode_flags(mode: str) -> int:
    flags: int = regex.V1
    case_letters = [letter for letter in mode if letter in "ci"]
    if case_letters and case_letters[-1] == "i":
        flags |= regex.IGNORECASE
    if "m" in mode:
        flags |= regex.MULTILINE
    if "n" in mode:
        flags |= regex.DOTALL
    return flags


def _check_repetitions(operators: str) -> None:
    """Raise `UdfError` if the counts are too large. `regex` compiles a copy for each required repetition."""
    minimum_counts = [int(count) for count in re.findall(r"\{(\d+)", operators)]
    if max(minimum_counts, default=0) > _MAX_COUNT:
        raise udf_error(ErrorCode.REGEX_NUMBER_TOO_BIG)
    if sum(minimum_counts) > _MAX_REQUIRED:
        raise udf_error(ErrorCode.REGEXP_PATTERN_TOO_BIG)

    # Nested counts multiply, as in (a{300}){300}. Assume that all repeated groups are nested, and that they
    # contain the greatest count. Of an interval such as {2,5}, the last number counts.
    group_counts = [int(count) for count in re.findall(r"\)\{(?:\d+,)?(\d{1,9})", operators)]
    all_counts = [int(count) for count in re.findall(r"[{,](\d{1,9}),?\}", operators)]
    group_copies = prod(group_counts)
    if group_copies > 1 and group_copies * max(all_counts, default=1) > _MAX_REPEATED:
        raise udf_error(ErrorCode.REGEXP_PATTERN_TOO_BIG)


def _translate_dots(pattern: str) -> str:
    """Rewrite each ``.`` wildcard in a regular expression so that it does not match a line terminator.

    The line terminators are line feed, vertical tab, form feed, carriage return, U+0085, U+2028 and U+2029.
    """
    return _ESCAPED_OR_DOT.sub(lambda match: _NOT_LINE_END if match[0] == "." else match[0], pattern)


def _translate_escape(escape: re.Match[str]) -> str:
    """Rewrite an ICU named backreference or hexadecimal escape in the syntax of `regex`."""
    group_name, code_point = escape.groups()
    if group_name:
        return f"(?P={group_name})"
    return f"\\U{code_point:>08}"


def _translate_error(error: regex.error, pattern: str) -> UdfError:
    for code, message_pattern in _ERROR_CODES.items():
        if re.search(message_pattern, str(error)):
            return udf_error(code)
    return _syntax_error(pattern, getattr(error, "pos", None) or 0)


def _syntax_error(pattern: str, offset: int) -> UdfError:
    """Return the error for the character at ``offset``, whose line and column are counted from 1."""
    line = pattern.count("\n", 0, offset) + 1
    column = offset - pattern.rfind("\n", 0, offset)
    return udf_error(ErrorCode.REGEXP_RULE_SYNTAX, line, column)
