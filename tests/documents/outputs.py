"""Compares the output of an example with the output that a page shows."""

import re

EXAMPLE_DIRECTORY = "/home/ada/shop"
"""The reader's directory in the output that pages show."""
_ELLIPSIS = "..."
_ID = r"\b(?:[0-9A-Z]{26}|[0-9a-f]{16}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})\b"
_DURATION = r"\d[\d.]* ?(?:ms|s|min|h|d)\b"
_VARIABLES = {
    "id": _ID,
    "time": r"\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d)?(?:[.,]\d+)?(?:Z|\+00:00)?)?"
    r"|\b\d+:\d\d:\d\d(?:\.\d+)?",
    "duration": rf"\b{_DURATION}(?: {_DURATION})*",
    "address": r"\b[\w.-]+:\d{2,}\b",
    "origin": r"\[\d+\](?: on [\w.-]*\w)?",
}
"""The pattern of each kind of value that differs between runs."""
_VARIABLE = re.compile("|".join(f"(?P<{kind}>{pattern})" for kind, pattern in _VARIABLES.items()))
_TABLE_BORDER = re.compile(r"^ *\+[-+]+\+ *$", re.MULTILINE)
# On a busy machine, an explanation also reports a late start, and possibly its cause on the next line.
_LATE_START = re.compile(r"It started .*? late, and took (.*\n)(?:(?!It was created).*\n)?")


def match_output(shown: str, actual: str) -> dict[str, str] | None:
    """Compare two outputs, apart from their layout and the values that differ between runs.

    An ellipsis in `shown` matches any text.

    Returns:
        The actual ID for each ID in `shown`, or None if the outputs differ.
    """
    parts = [part.strip() for part in _normalize(shown).split(_ELLIPSIS)]
    match = re.fullmatch(".*?".join(map(_build_pattern, parts)), _normalize(actual))
    if match is None:
        return None

    shown_ids = [value[0] for part in parts for value in _VARIABLE.finditer(part) if value.lastgroup == "id"]
    return dict(zip(shown_ids, match.groups(), strict=True))


def match_lines(shown: str, actual: str) -> dict[str, str] | None:
    """Compare like `match_output`, but allow other lines before, between and after the shown lines."""
    return match_output(_ELLIPSIS.join(["", *shown.splitlines(), ""]), actual)


def pair_ids(shown: str, actual: str) -> dict[str, str]:
    """Pair the IDs of two outputs that do not match, in the order of their appearance."""
    return dict(zip(re.findall(_ID, shown), re.findall(_ID, actual), strict=False))


def _normalize(output: str) -> str:
    output = _LATE_START.sub(r"It took \1", output + "\n")
    output = re.sub(r"(?<=ERROR \d{4}) \(\w+\)(?: at line \d+)?", "", output)
    return " ".join(_TABLE_BORDER.sub("", output).split())


def _build_pattern(text: str) -> str:
    """Return a pattern for `text` that has a group for each ID."""
    pattern = ""
    position = 0
    for value in _VARIABLE.finditer(text):
        opening = "(" if value.lastgroup == "id" else "(?:"
        pattern += f"{re.escape(text[position : value.start()])}{opening}{_VARIABLES[value.lastgroup]})"
        position = value.end()
    return pattern + re.escape(text[position:])
