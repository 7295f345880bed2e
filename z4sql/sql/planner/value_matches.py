"""Recognizes the conditions on the column ``value`` of the table ``search``.

A task has many values, but only one row. A *match* is a condition that is true if any of the task's values
equals a constant or fits a pattern. Outside a match, the column is the first matching value.

`parse_match` replaces each number with its spellings, and `normalize_value` defines which strings are equal.
"""

import math
import unicodedata
from collections.abc import Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from sqlglot import exp

from z4sql.mysql.binder.bind import TableReference, get_column, list_item
from z4sql.mysql.binder.origins import conditions
from z4sql.mysql.parser.nodes import HAS_PLUS_SIGN, is_closed, strip_parentheses
from z4sql.sql.catalog.views import SEARCH, VALUE
from z4sql.sql.planner.optimizer import list_equalities

_COLLATION: Final = "utf8mb4_0900_ai_ci"
_BASE_LETTERS: Final = str.maketrans({"ß": "ss", "ø": "o", "ł": "l", "đ": "d", "ς": "\u03c3"})


class ValueMatch(NamedTuple):
    """A comparison of ``value`` with one LIKE pattern, or with alternative constants."""

    table: TableReference
    constants: Sequence[exp.Expression]
    is_pattern: bool


def normalize_value(text: str) -> str:
    """Return a value or a pattern without the case and the accents that the column's collation ignores."""
    if text.isascii():
        return text.lower()
    # Decomposing a whole string takes quadratic time if it has many marks. NFC restores Hangul syllables.
    return unicodedata.normalize("NFC", "".join(map(_normalize_character, text)))


@lru_cache(maxsize=8_192)
def _normalize_character(character: str) -> str:
    parts = unicodedata.normalize("NFD", character)
    letters = "".join(part for part in parts if not unicodedata.category(part).startswith("M"))
    return letters.lower().translate(_BASE_LETTERS)


def parse_match(node: exp.Expr) -> ValueMatch | None:
    """Return the match that ``node`` is, or None if it is any other expression."""
    for column, operands in list_equalities(node):
        if match := _build_match(column, operands):
            return match
    if isinstance(node, exp.Like) and not node.args.get("negate") and not node.args.get("escape"):
        return _build_match(node.this, [node.expression], is_pattern=True)
    return None


def find_matches(table: TableReference) -> list[ValueMatch]:
    """Return the matches on ``table`` that occur in its conditions."""
    matches = []
    for condition in conditions(table):
        for node in condition.walk():
            match = parse_match(node)
            if match is not None and match.table is table:
                matches.append(match)
    return matches


def has_other_condition(table: TableReference) -> bool:
    """Return whether a WHERE or ON clause uses the column ``value`` of ``table`` outside a match."""
    # The walk does not enter matches, so it finds only the other uses of the column.
    for node in table.block.select.walk(prune=lambda node: parse_match(node) is not None):
        if _find_table(node) is not table:
            continue

        # The nearest of these is the SELECT itself for a use in another clause, such as the select list.
        clause = node.find_ancestor(exp.Where, exp.Join, exp.Select)
        if not isinstance(clause, exp.Select):
            return True
    return False


def _build_match(
    column: exp.Expression, operands: Sequence[exp.Expression], *, is_pattern: bool = False
) -> ValueMatch | None:
    table = _find_table(_strip_own_collation(column))
    if table is None:
        return None

    constants = list(map(_strip_own_collation, operands))
    if not constants or not all(map(_is_plain_constant, constants)):
        return None

    spellings = [spelling for constant in constants for spelling in _spell_constant(constant)]
    if is_pattern:
        # A match has only one pattern, so use the likeliest spelling.
        spellings = spellings[:1]
    return ValueMatch(table, spellings, is_pattern)


def _strip_own_collation(node: exp.Expression) -> exp.Expression:
    """Return ``node`` without parentheses, and without a COLLATE clause that changes nothing."""
    node = strip_parentheses(node)
    if isinstance(node, exp.Collate) and node.expression.name.lower() == _COLLATION:
        return strip_parentheses(node.this)
    return node


def _find_table(node: exp.Expr) -> TableReference | None:
    """Return the reference to ``search`` if ``node`` is its column ``value``."""
    if not isinstance(node, exp.Column) or list_item(node) is not None:
        return None

    column = get_column(node)
    if column is None or column.table.view is not SEARCH or column.name != VALUE:
        return None
    return column.table


def _is_plain_constant(node: exp.Expression) -> bool:
    """Return whether ``node`` is a constant without a collation, which a match would have to ignore."""
    return is_closed(node) and node.find(exp.Collate) is None


def format_number(node: exp.Expression) -> str | None:
    """Return a numeric literal as it was typed, with its sign and zeros, or None for any other node."""
    sign = "+" if node.meta.get(HAS_PLUS_SIGN) else ""
    if isinstance(node, exp.Neg):
        sign = "-"
        node = node.this

    if not isinstance(node, exp.Literal) or node.is_string:
        return None
    return (sign + node.name).removeprefix("--")  # The value of a user variable can be negative itself.


def _spell_constant(node: exp.Expression) -> list[exp.Expression]:
    """Replace a number or a Boolean with the strings that the column ``keywords`` can have for it."""
    if isinstance(node, exp.Boolean):
        return [exp.Literal.string(str(node.this).lower())]
    typed = format_number(node)
    if typed is None:
        return [node]
    return [exp.Literal.string(text) for text in dict.fromkeys(_spell_number(typed))]


def _spell_number(typed: str) -> list[str]:
    """Return a numeric literal and the equal integer and float, starting with the likeliest spelling.

    For example, ``007`` gives "007", "7" and "7.0", and ``7e0`` gives "7", "7.0" and "7e0".
    """
    nearest_float = float(typed)
    if math.isinf(nearest_float):
        return [typed]

    is_double = "e" in typed.lower()
    equivalents = []
    if nearest_float == 0:
        equivalents += ["0", "0.0", "-0.0"]
    else:
        # Neighboring IDs of 19 digits have the same nearest float, so the comparisons must be exact.
        exact = Decimal(typed)
        if exact == int(exact):
            equivalents.append(str(int(exact)))
        if is_double or exact == Decimal(repr(nearest_float)):
            equivalents.append(repr(nearest_float))

    if typed.lstrip("+-").startswith("0."):
        equivalents.append(typed.replace("0.", "."))  # The parser may have added the zero.

    # Some drivers send every number as a double, including an integer.
    return [*equivalents, typed] if is_double else [typed, *equivalents]
