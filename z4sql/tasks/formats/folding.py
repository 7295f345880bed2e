"""Folds strings for the search index, so that strings which SQL treats as equal become identical.

The index stores digests of folded strings, so `fold` is a stored format. It must give the same result in
every release and under every version of Python. It therefore accepts only a fixed set of characters, whose
decomposition and case folding cannot change (Unicode Character Encoding Stability Policies).
"""

import re
from functools import lru_cache
from typing import Final
from unicodedata import normalize, ucd_3_2_0

_LATER_VARIANTS: Final = re.compile(
    "[\u023d\u0243-\u0245\u037f\u03cf\u03f9\u1c90-\u1cb8\u1e9e\u2c62\u2c64\u2c6d-\u2c70\ua78d\ua7aa-\ua7ae"
    "\ua7b0-\ua7b2\ua7c5\uab70-\uabbf\u13f8-\u13fc\ufa2e\ufa2f\ufa6b-\ufa6d\ufa70-\ufad9]"
)
"""Matches the characters of Unicode 4 to 14 that fold to a character of Unicode 3.2."""
_IGNORED_CATEGORIES: Final = ("Mn", "Mc", "Me", "Cn", "Cs")
"""The categories of marks, unassigned code points and surrogates."""
_IGNORED_LETTERS: Final = "\u019b\u0264\u1885\u1886"
"""The letters of Unicode 3.2 that gained an uppercase form after Unicode 14, or have become marks."""
_BASE_LETTERS: Final = str.maketrans({"ø": "o", "ł": "l", "đ": "d", "ð": "d", "ħ": "h", "æ": "ae", "œ": "oe"})
"""The letters without a decomposition that MySQL's default collation treats as accented."""


def fold(text: str) -> str:
    """Return `text` without case, accents, and most characters that were added after Unicode 3.2.

    Strings that are equal under any collation have the same result, apart from trailing spaces, which the
    caller must remove after folding. Unequal strings can have the same result too. Each character is folded
    separately, and the result can always be encoded in UTF-8.
    """
    return text.lower() if text.isascii() else "".join(map(_fold_character, text))


@lru_cache(maxsize=8_192)
def _fold_character(character: str) -> str:
    if not (_is_kept(character) or _LATER_VARIANTS.match(character)):
        return ""
    # The iota subscript is a mark, which case folding would turn into a letter.
    letters = normalize("NFD", character).replace("\u0345", "").casefold()
    return "".join(filter(_is_kept, letters)).translate(_BASE_LETTERS)


def _is_kept(character: str) -> bool:
    return ucd_3_2_0.category(character) not in _IGNORED_CATEGORIES and character not in _IGNORED_LETTERS
