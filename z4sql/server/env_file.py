"""Parses a file of ``NAME=value`` lines, such as the ``EnvironmentFile`` of systemd.

systemd, Docker Compose and shells disagree about escapes, variables and comments after a value. A value that
they would read differently is rejected.
"""

import re
from typing import Final

_ASSIGNMENT: Final = re.compile(
    r"""(?P<name>\w+) \s*=\s* (?: '(?P<single>[^']*)' | "(?P<double>[^"\\$`]*)" | (?P<plain>[^'"\\$`#]*) )""",
    re.VERBOSE,
)


def parse_variables(text: str, prefix: str) -> dict[str, str]:
    """Return the variables whose names start with `prefix`. The last assignment of a name applies.

    Raises:
        ValueError: If a line is not a comment or a plain assignment. The message omits it, because it may
            hold a secret.
    """
    variables: dict[str, str] = {}
    for number, padded_line in enumerate(text.split("\n"), start=1):
        line = padded_line.strip()
        if not line or line.startswith(("#", ";")):
            continue

        # The values of other programs may have any syntax.
        start = re.match(r"(?P<export>export\s+)?(?P<name>\w+)\s*=", line)
        if start and not start["name"].startswith(prefix):
            continue
        if start and start["export"]:
            raise ValueError(f"line {number}: remove the word export, because systemd ignores such a line")

        match = _ASSIGNMENT.fullmatch(line)
        if match is None:
            raise ValueError(
                f"line {number}: expected NAME=value. Put a comment on its own line, and a value that has "
                "special characters in single quotes"
            )
        variables[match["name"]] = match["single"] or match["double"] or match["plain"] or ""
    return variables
