"""SQL errors with MySQL's error numbers, SQLSTATE values and messages.

Messages are written for the client and never include the text of a Python exception. An error has a class
only if callers need to distinguish it. All other messages are listed in `ErrorCode`.

MySQL manual: Server Error Message Reference.
"""

import json
from typing import Final

from z4sql.mysql.errors.codes import ErrorCode


class SqlError(Exception):
    """An error that is sent to the client as a MySQL error packet.

    Attributes:
        code: The MySQL error number.
        state: The five-character SQLSTATE. The default is that of the code.
        text: The message template of the class. The constructor's positional arguments fill its placeholders.
        message: The formatted message.
    """

    code: int = ErrorCode.UNKNOWN_ERROR
    text = "{}"

    def __init__(self, *arguments: object, code: int | None = None, state: str | None = None) -> None:
        remedy = REMEDIES.get(type(self), "")
        self.message = self.text.format(*arguments) + remedy
        super().__init__(self.message)

        self.code = int(self.code if code is None else code)
        self.state = ErrorCode(self.code).state if state is None else state

    @property
    def is_permission_denial(self) -> bool:
        """Whether this error reports a missing permission, which the audit log must record."""
        return self.code in (
            ErrorCode.DBACCESS_DENIED_ERROR,
            ErrorCode.ACCESS_DENIED_ERROR,
            ErrorCode.KILL_DENIED_ERROR,
            ErrorCode.TABLEACCESS_DENIED_ERROR,
            ErrorCode.SPECIFIC_ACCESS_DENIED_ERROR,
        )


REMEDIES: Final[dict[type[SqlError], str]] = {}
"""The advice that the application appends to the messages of an error class."""


def mysql_error(code: ErrorCode, *arguments: object) -> SqlError:
    """Create the MySQL error ``code``, with ``arguments`` as the arguments of its message template."""
    return SqlError(code.template.format(*arguments), code=code)


class SqlSyntaxError(SqlError):
    """The statement has a syntax error."""

    code = ErrorCode.PARSE_ERROR


class Unsupported(SqlError):
    """The statement uses a MySQL feature that is not implemented."""

    code = ErrorCode.NOT_SUPPORTED_YET


def unsupported(feature: str, by: str = "z4") -> Unsupported:
    """Create MySQL error 1235, which reports an unsupported feature.

    Args:
        feature: The description of the feature.
        by: The product that the message names as lacking the feature, such as "z4" or "MySQL".
    """
    return Unsupported(f"This version of {by} doesn't yet support '{feature}'")


class UnknownColumn(SqlError):
    code = ErrorCode.BAD_FIELD_ERROR


class UnknownTable(SqlError):
    code = ErrorCode.NO_SUCH_TABLE


class UnknownDatabase(SqlError):
    code = ErrorCode.BAD_DB_ERROR


class NoDatabase(SqlError):
    code = ErrorCode.NO_DB_ERROR
    text = "No database selected"


class UnknownFunction(SqlError):
    code = ErrorCode.SP_DOES_NOT_EXIST


class ReadOnly(SqlError):
    """The statement would modify data, but the SQL interface is read-only."""

    code = ErrorCode.OPTION_PREVENTS_STATEMENT
    text = "The MySQL server is running with the --read-only option so it cannot execute this statement"


class Correctable(SqlError):
    """z4 rejects a query that MySQL would run, and suggests a correction.

    Attributes:
        corrected: The full corrected statement, or None if there is none.
    """

    def __init__(self, message: str, corrected: str | None = None) -> None:
        super().__init__(message)
        self.corrected = corrected


class Unbounded(Correctable):
    """A query reads a `TableDefinition.bounded` table without restricting its key range."""

    code = ErrorCode.TOO_BIG_SELECT


class MistypedComparison(Correctable):
    """A query compares a JSON value that is always a string with a number."""

    code = ErrorCode.WRONG_ARGUMENTS


class LimitExceeded(SqlError):
    """The query exceeded a limit on memory, scanned rows or size."""

    code = ErrorCode.TOO_BIG_SELECT


class InvalidTemporal(SqlError):
    """A literal is not a valid date or time."""

    code = ErrorCode.WRONG_VALUE


class Interrupted(SqlError):
    code = ErrorCode.QUERY_INTERRUPTED
    text = "Query execution was interrupted"


class TimedOut(SqlError):
    code = ErrorCode.QUERY_TIMEOUT
    text = "Query execution was interrupted, maximum statement execution time exceeded{}"

    def __init__(self, *, advice: str = "") -> None:
        """Create the error. ``advice`` is a sentence about this query, which precedes the general remedy."""
        super().__init__(f". {advice}" if advice else "")


class ReplicaUnavailable(SqlError):
    """The SQL replica is unavailable or did not catch up in time. Retrying is safe."""

    code = ErrorCode.LOCK_WAIT_TIMEOUT
    text = "{}; try restarting transaction"


# Errors for server administration, which is not permitted over SQL.


def access_denied(privileges: str) -> SqlError:
    """Create error 1227 (access denied) for an operation that requires ``privileges``.

    Drivers interpret this error as a missing privilege rather than as a server failure.
    """
    return SqlError(
        f"Access denied; you need (at least one of) the {privileges} privilege(s) for this operation",
        code=ErrorCode.SPECIFIC_ACCESS_DENIED_ERROR,
    )


_MARK = "refused by z4: "
"""The text that precedes an encoded `UdfError` in a DuckDB error message."""


class UdfError(SqlError):
    """An SQL error raised by a Python function that DuckDB calls.

    DuckDB preserves only the text of an exception, so ``str()`` encodes the code, state and message.
    `decode_udf_error` decodes them.
    """

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message, code=code)

    def __str__(self) -> str:
        return _MARK + json.dumps([self.code, self.state, self.message])


def udf_error(code: ErrorCode, *arguments: object) -> UdfError:
    """Create the MySQL error ``code`` as a `UdfError`, for Python functions that DuckDB calls.

    ``arguments`` fills the placeholders of the error's message template.
    """
    return UdfError(code, code.template.format(*arguments))


def decode_udf_error(text: str) -> SqlError | None:
    """Return the SQL error that is encoded in a DuckDB error message, or None if there is none."""
    _, mark, encoded = text.partition(_MARK)
    if not mark:
        return None

    try:
        # Unlike `json.loads`, `raw_decode` ignores any text that DuckDB has appended.
        fields, _end = json.JSONDecoder().raw_decode(encoded)
        code, state, message = fields
        return SqlError(str(message), code=int(code), state=str(state))
    except TypeError, ValueError:
        # The marker came from a client's string, which an unrelated error message quotes.
        return None
