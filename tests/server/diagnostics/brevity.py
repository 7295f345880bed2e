"""Checks the form of an explanation. Every test that stages an incident passes its explanation here."""

import re

MAX_LINES, MAX_WORDS = 7, 120
_QUOTING = (
    r"Last error.*?|.* last failed with|Its worker snoozed it.*?|Its result was not stored|It raised.*?"
)
_ERROR_TEXT = re.compile(rf"^({_QUOTING}): .*", re.MULTILINE)


def check_brevity(text: str) -> str:
    """Return `text` if it is short apart from the errors that it quotes, and has no fractional seconds."""
    own = _ERROR_TEXT.sub(r"\1", text)
    assert len(text.splitlines()) <= MAX_LINES and len(own.split()) <= MAX_WORDS, text
    assert not re.search(r":\d\d\.\d+Z", own), text
    return text
