"""The character sets and collations that clients can use.

MySQL manual: Supported Character Sets and Collations.
"""

from z4sql.mysql.errors import mysql_error
from z4sql.mysql.errors.codes import ErrorCode

CHARACTER_SETS: tuple[tuple[str, str, str, int], ...] = (
    ("ascii", "ascii_general_ci", "US ASCII", 1),
    ("binary", "binary", "Binary pseudo charset", 1),
    ("latin1", "latin1_swedish_ci", "cp1252 West European", 1),
    ("utf8mb3", "utf8mb3_general_ci", "UTF-8 Unicode", 3),
    ("utf8mb4", "utf8mb4_0900_ai_ci", "UTF-8 Unicode", 4),
)
"""Supported character sets, as (name, default collation, description, maximum bytes per character)."""

COLLATIONS: tuple[tuple[str, str, int, str, str, int, str], ...] = (
    ("ascii_bin", "ascii", 65, "", "Yes", 1, "PAD SPACE"),
    ("ascii_general_ci", "ascii", 11, "Yes", "Yes", 1, "PAD SPACE"),
    ("binary", "binary", 63, "Yes", "Yes", 1, "NO PAD"),
    ("latin1_bin", "latin1", 47, "", "Yes", 1, "PAD SPACE"),
    ("latin1_general_ci", "latin1", 48, "", "Yes", 1, "PAD SPACE"),
    ("latin1_swedish_ci", "latin1", 8, "Yes", "Yes", 1, "PAD SPACE"),
    ("utf8mb3_bin", "utf8mb3", 83, "", "Yes", 1, "PAD SPACE"),
    ("utf8mb3_general_ci", "utf8mb3", 33, "Yes", "Yes", 1, "PAD SPACE"),
    ("utf8mb3_unicode_ci", "utf8mb3", 192, "", "Yes", 8, "PAD SPACE"),
    ("utf8mb4_0900_ai_ci", "utf8mb4", 255, "Yes", "Yes", 0, "NO PAD"),
    ("utf8mb4_0900_as_ci", "utf8mb4", 305, "", "Yes", 0, "NO PAD"),
    ("utf8mb4_0900_as_cs", "utf8mb4", 278, "", "Yes", 0, "NO PAD"),
    ("utf8mb4_0900_bin", "utf8mb4", 309, "", "Yes", 1, "NO PAD"),
    ("utf8mb4_bin", "utf8mb4", 46, "", "Yes", 1, "PAD SPACE"),
    ("utf8mb4_general_ci", "utf8mb4", 45, "", "Yes", 1, "PAD SPACE"),
    ("utf8mb4_unicode_520_ci", "utf8mb4", 246, "", "Yes", 8, "PAD SPACE"),
    ("utf8mb4_unicode_ci", "utf8mb4", 224, "", "Yes", 8, "PAD SPACE"),
)
"""Supported collations, as (name, character set, ID, is default, is compiled, sort length, padding)."""

_SYNONYMS = {"utf8": "utf8mb3"}


def character_set(name: str) -> str:
    """Return the canonical name of the character set ``name``.

    Raises:
        SqlError: If the character set is unknown (1115).
    """
    lowercase = name.lower()
    canonical = _SYNONYMS.get(lowercase, lowercase)
    if not any(canonical == supported for supported, *_ in CHARACTER_SETS):
        raise mysql_error(ErrorCode.UNKNOWN_CHARACTER_SET, name)
    return canonical


def default_collation(name: str) -> str:
    """Return the default collation of a supported character set, given its canonical name."""
    return next(collation for known, collation, *_ in CHARACTER_SETS if known == name)


def collation(name: str) -> tuple[str, str] | None:
    """Return the canonical name and the character set of a collation, or None if it is unknown."""
    canonical = name.lower()
    if canonical.startswith("utf8_"):
        canonical = "utf8mb3_" + canonical.removeprefix("utf8_")

    for collation_name, character_set_name, *_ in COLLATIONS:
        if collation_name == canonical:
            return collation_name, character_set_name
    return None
