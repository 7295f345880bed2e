"""SQL errors with MySQL's error numbers, SQLSTATE values and messages.

Messages are written for the client and never include the text of a Python exception. An error has a class
only if callers need to distinguish it. All other messages are listed by number in ``errors.txt``.

MySQL manual: Server Error Message Reference.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final


class SqlError(Exception):
    """An error that is sent to the client as a MySQL error packet.

    Attributes:
        code: The MySQL error number.
        state: The five-character SQLSTATE.
        text: The message template of the class. The constructor's positional arguments fill its placeholders.
        message: The formatted message.
    """

    code = 1105
    state = "HY000"
    text = "{}"

    def __init__(self, *arguments: object, code: int | None = None, state: str | None = None) -> None:
        self.message = self.text.format(*arguments)
        super().__init__(self.message)
        if code is not None:
            self.code = code
        if state is not None:
            self.state = state

    @property
    def is_permission_denial(self) -> bool:
        """Whether this error reports a missing permission, which the audit log must record."""
        return self.code in (1044, 1045, 1095, 1142, 1227)


def _messages() -> Iterator[tuple[int, tuple[str, str]]]:
    for line in Path(__file__).with_name("errors.txt").read_text().splitlines():
        code, state, text = line.split(" ", 2)
        yield int(code), (state, text)


_MESSAGES: Final = dict(_messages())
"""The SQLSTATE and message template for each MySQL error number."""


def mysql_error(code: int, *arguments: object) -> SqlError:
    """Create the MySQL error ``code``, with ``arguments`` as the arguments of its message template."""
    state, text = _MESSAGES[code]
    return SqlError(text.format(*arguments), code=code, state=state)


class SqlSyntaxError(SqlError):
    """The statement has a syntax error."""

    code, state = 1064, "42000"


class Unsupported(SqlError):
    """The statement uses a MySQL feature that is not implemented."""

    code, state = 1235, "42000"


def unsupported(feature: str, by: str = "z4") -> Unsupported:
    """Create MySQL error 1235, which reports an unsupported feature.

    Args:
        feature: The description of the feature.
        by: The product that the message names as lacking the feature, such as "z4" or "MySQL".
    """
    return Unsupported(f"This version of {by} doesn't yet support '{feature}'")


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
    """The statement would modify data, but the SQL interface is read-only."""

    code, state = 1290, "HY000"
    text = (
        "The MySQL server is running with the --read-only option so it cannot execute this "
        "statement: to modify tasks, use z4t or the gRPC API"
    )


class Unbounded(SqlError):
    """A query reads the ``tasks`` table without restricting ``namespace`` and ``deliver_at``.

    Attributes:
        corrected: The full statement with the missing conditions added, or None if they could not be added.
    """

    code, state = 1104, "42000"

    def __init__(self, message: str, corrected: str | None = None) -> None:
        super().__init__(message)
        self.corrected = corrected


class LimitExceeded(SqlError):
    """The query exceeded a limit on memory, scanned rows or size."""

    code, state = 1104, "42000"


class InvalidTemporal(SqlError):
    """A literal is not a valid date or time."""

    code, state = 1525, "HY000"


class Interrupted(SqlError):
    code, state = 1317, "70100"
    text = "Query execution was interrupted"


NARROWING_ADVICE: Final = (
    "Select fewer namespaces, add or shorten a range such as deliver_at >= NOW() - INTERVAL 1 DAY"
)
"""The remedy for a query that reads too many tasks. It also applies to views, which need no range."""


class TimedOut(SqlError):
    code, state = 3024, "HY000"
    text = (
        f"Query execution was interrupted, maximum statement execution time exceeded. {NARROWING_ADVICE}, or "
        "raise the timeout (the lower of the session's max_execution_time and the peer's "
        "Z4_SQL_STATEMENT_TIMEOUT). If this is a search for a value among millions of tasks, the peer may "
        "still be indexing them, so retry it in a few minutes"
    )


class ReplicaUnavailable(SqlError):
    """The SQL replica is unavailable or did not catch up in time. Retrying is safe."""

    code, state = 1205, "HY000"
    text = "{}; try restarting transaction"


# Errors for server administration, which is not permitted over SQL.


def access_denied(privileges: str) -> SqlError:
    """Create error 1227 (access denied) for an operation that requires ``privileges``.

    Drivers interpret this error as a missing privilege rather than as a server failure.
    """
    return SqlError(
        f"Access denied; you need (at least one of) the {privileges} privilege(s) for this operation",
        code=1227,
        state="42000",
    )


_MARK = "refused by z4: "


class UdfError(SqlError):
    """An SQL error raised by a Python function that DuckDB calls.

    DuckDB preserves only the text of an exception, so ``str()`` encodes the code, state and message.
    `decode_udf_error` decodes them.
    """

    def __init__(self, code: int, message: str, state: str = "HY000") -> None:
        super().__init__(message, code=code, state=state)

    def __str__(self) -> str:
        return _MARK + json.dumps([self.code, self.state, self.message])


def udf_error(code: int, *arguments: object) -> UdfError:
    """Create the MySQL error ``code`` as a `UdfError`, for Python functions that DuckDB calls.

    ``arguments`` fills the placeholders of the error's message template.
    """
    state, text = _MESSAGES[code]
    return UdfError(code, text.format(*arguments), state)


def decode_udf_error(text: str) -> SqlError | None:
    """Return the SQL error that is encoded in a DuckDB error message, or None if there is none."""
    _, mark, arguments = text.partition(_MARK)
    if not mark:
        return None
    try:
        (code, state, message), _ = json.JSONDecoder().raw_decode(arguments)
        return SqlError(str(message), code=int(code), state=str(state))
    except (TypeError, ValueError):
        # The marker came from a client's string, which an unrelated error message quotes.
        return None
