"""SQL errors with MySQL's numbers, states and texts (MySQL manual: Server Error Message Reference).

Each says what went wrong in the client's terms; none carries Python text. Classes are those that somebody
tells apart; the words of all others are in ``errors.txt``, by their numbers.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final


class SqlError(Exception):
    """An error packet: ``code`` (errno), ``state`` (SQLSTATE, 5 characters), ``message``.

    ``text``: the message of a class of errors, with places for what it is given.
    """

    code = 1105
    state = "HY000"
    text = "{}"

    def __init__(self, *told: object, code: int | None = None, state: str | None = None) -> None:
        self.message = self.text.format(*told)
        super().__init__(self.message)
        if code is not None:
            self.code = code
        if state is not None:
            self.state = state

    @property
    def is_permission_denial(self) -> bool:
        """True if the user lacked a permission, which belongs in the audit log."""
        return self.code in (1044, 1045, 1095, 1142, 1227)


def _messages() -> Iterator[tuple[int, tuple[str, str]]]:
    for line in Path(__file__).with_name("errors.txt").read_text().splitlines():
        code, state, text = line.split(" ", 2)
        yield int(code), (state, text)


_MESSAGES: Final = dict(_messages())
"""SQLSTATE and words by MySQL's number, with places for what an error is told."""


def mysql_error(code: int, *told: object) -> SqlError:
    """An error in MySQL's words for it."""
    state, text = _MESSAGES[code]
    return SqlError(text.format(*told), code=code, state=state)


class SyntaxProblem(SqlError):
    code, state = 1064, "42000"


class Unsupported(SqlError):
    """Known to MySQL, not built here."""

    code, state = 1235, "42000"


def unsupported(what: str, by: str = "z4") -> Unsupported:
    """That nobody built ``what``, here or in MySQL."""
    return Unsupported(f"This version of {by} doesn't yet support '{what}'")


class UnknownColumn(SqlError):
    code, state = 1054, "42S22"


class UnknownTable(SqlError):
    code, state = 1146, "42S02"


class UnknownDatabase(SqlError):
    code, state = 1049, "42000"


class NoDatabase(SqlError):
    code, state = 1046, "3D000"
    text = "No database selected"


class UnknownFunction(SqlError):
    code, state = 1305, "42000"


class ReadOnly(SqlError):
    code, state = 1290, "HY000"
    text = (
        "The MySQL server is running with the --read-only option so it cannot execute this "
        "statement: tasks are changed with the program z4t, or over gRPC"
    )


class Unbounded(SqlError):
    """A reference to `tasks` does not bound namespace and deliver_at.

    ``corrected``: the whole statement with the bounds that it lacks, where these could be added.
    """

    code, state = 1104, "42000"

    def __init__(self, message: str, corrected: str | None = None) -> None:
        super().__init__(message)
        self.corrected = corrected


class LimitExceeded(SqlError):
    code, state = 1104, "42000"


class BadTemporal(SqlError):
    """A literal that is no date or time."""

    code, state = 1525, "HY000"


class Interrupted(SqlError):
    code, state = 1317, "70100"
    text = "Query execution was interrupted"


class TimedOut(SqlError):
    code, state = 3024, "HY000"
    text = "Query execution was interrupted, maximum statement execution time exceeded"


class CopyUnavailable(SqlError):
    """There is no copy to read, or it did not get far enough in time: retry."""

    code, state = 1205, "HY000"
    text = "{}; try restarting transaction"


# What nobody may do over SQL: administration of the server.


def access_denied(privileges: str) -> SqlError:
    """Error 1227; drivers read it as a missing privilege, not as a broken server."""
    return SqlError(
        f"Access denied; you need (at least one of) the {privileges} privilege(s) for this operation",
        code=1227,
        state="42000",
    )


_MARK = "refused by z4: "


class Rejected(SqlError):
    """Raised by a function that the engine calls. The engine passes on nothing of an error but its text."""

    def __init__(self, code: int, message: str, state: str = "HY000") -> None:
        super().__init__(message, code=code, state=state)

    def __str__(self) -> str:
        return _MARK + json.dumps([self.code, self.state, self.message])


def refused(code: int, *told: object) -> Rejected:
    """As `mysql_error`, for functions that the engine calls."""
    state, text = _MESSAGES[code]
    return Rejected(code, text.format(*told), state)


def refusal(text: str) -> SqlError | None:
    """The error of a function inside what the engine says; None where it is another error."""
    _, mark, told = text.partition(_MARK)
    if not mark:
        return None
    try:
        (code, state, message), _ = json.JSONDecoder().raw_decode(told)
        return SqlError(str(message), code=int(code), state=str(state))
    except (TypeError, ValueError):
        # A client's own text, which another error quotes.
        return None
