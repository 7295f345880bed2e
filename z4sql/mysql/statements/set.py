"""Executes SET statements for system variables, user variables, character sets and transactions.

Constants are used as written, and all other expressions are evaluated together by one SELECT. Every value is
computed and validated before the first one is assigned. See "SET Statements" in the MySQL manual.
"""

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from sqlglot.tokenizer_core import TokenType as T

from z4sql.mysql.dictionary.charsets import character_set, default_collation
from z4sql.mysql.dictionary.system_variables import system_variable
from z4sql.mysql.errors import ReadOnly, SqlSyntaxError, access_denied, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.tokens import Cursor, Statement, read_statement, syntax_error
from z4sql.mysql.statements.session import Session
from z4sql.mysql.statements.variables import clamp_warning, resolve_collation, validate_variable
from z4sql.mysql.values.types import Scalar
from z4sql.mysql.values.warnings import RaisedCondition

_SESSION_SCOPES: Final = frozenset({"SESSION", "LOCAL"})
_GLOBAL_SCOPES: Final = frozenset({"GLOBAL", "PERSIST", "PERSIST_ONLY"})
_SCOPES: Final = _SESSION_SCOPES | _GLOBAL_SCOPES
_ASSIGNS: Final = frozenset({"=", ":="})
_CONSTANTS: Final = {"NULL": None, "TRUE": 1, "FALSE": 0}
_SMALL_DIGITS: Final = 18
"""The number of decimal digits that always fits in a signed or unsigned 64-bit integer."""

_LEVEL: Final = re.compile(r"ISOLATION LEVEL (READ UNCOMMITTED|READ COMMITTED|REPEATABLE READ|SERIALIZABLE)")
_CHARACTERISTIC: Final = rf"(?:{_LEVEL.pattern}|READ (?:ONLY|WRITE))"
_TRANSACTION: Final = re.compile(rf"(?:\w+ )?TRANSACTION {_CHARACTERISTIC}(?: , {_CHARACTERISTIC})?")

Evaluate = Callable[[Sequence[str]], Awaitable[Sequence[Scalar]]]
"""A callback that evaluates SQL expressions, given as strings, and returns their values."""


@dataclass(slots=True)
class _Assignment:
    """One pending assignment of a SET statement.

    Attributes:
        validate: A function that validates the value and returns a callback that assigns it.
        value: The constant to assign if `expression` is empty.
        expression: The SQL text of the expression to evaluate.
    """

    validate: Callable[[Scalar], Callable[[], None]]
    value: Scalar = None
    expression: str = ""


async def set_statement(source: Statement, session: Session, evaluate: Evaluate) -> list[RaisedCondition]:
    """Execute a SET statement in `session`, and return the warnings that it raised.

    Args:
        evaluate: The callback that evaluates the expressions that are not constants.

    Raises:
        SqlError: If a variable is unknown (1193) or read-only (1238), a value is invalid (1231, 1232), or the
            statement is malformed or not permitted.
    """
    word = source.word(1)
    if word in ("PASSWORD", "RESOURCE") or (word == "DEFAULT" and source.word(2) == "ROLE"):
        raise ReadOnly()
    if word == "ROLE":
        return []
    if word == "TRANSACTION" or (word in _SCOPES and source.word(2) == "TRANSACTION"):
        _transaction(source, session)
        return []

    reader = _Reader(source, session)
    assignments = reader.assignments()

    expressions = [assignment.expression for assignment in assignments if assignment.expression]
    results: Sequence[Scalar] = ()
    if expressions:
        try:
            results = await evaluate(expressions)
        except SqlSyntaxError:
            # The client never saw the generated SELECT, so report the position in its own statement.
            raise syntax_error(source.text, source.text.index(expressions[0])) from None

    # Validate every value before assigning the first.
    remaining_results = iter(results)
    setters: list[Callable[[], None]] = []
    for assignment in assignments:
        value = next(remaining_results) if assignment.expression else assignment.value
        setters.append(assignment.validate(value))

    for assign in setters:
        assign()
    return reader.warnings


def split_set_statement(source: Statement) -> tuple[Statement, Statement]:
    """Split ``SET STATEMENT settings FOR statement`` into a SET SESSION and the inner statement.

    Raises:
        SqlSyntaxError: If the statement is malformed (1064).
    """
    end = len(source.tokens)
    for_index = next((index for index in range(2, end) if source.word(index) == "FOR"), end)

    has_settings = for_index > 2
    has_statement = for_index + 1 < end
    if not has_settings or not has_statement or source.word(for_index + 1) == "SET":
        raise source.problem(for_index)

    settings = read_statement("SET SESSION " + source.written(2, for_index), source.modes)
    statement = read_statement(source.written(for_index + 1), source.modes)
    return settings, statement


def _transaction(source: Statement, session: Session) -> None:
    """Execute SET TRANSACTION. See "SET TRANSACTION Statement" in the MySQL manual.

    The access mode is ignored, because the server is always read-only.
    """
    if source.word(1) in _GLOBAL_SCOPES:
        raise access_denied("SUPER or SYSTEM_VARIABLES_ADMIN")

    words = [source.value(index) for index in range(1, len(source.tokens))]
    found = _TRANSACTION.fullmatch(" ".join(words))
    if found is None:
        raise source.problem(2)

    level = _LEVEL.search(found[0])
    if level is not None:
        session.set_variable("transaction_isolation", level[1].replace(" ", "-"))


class _Reader:
    """A parser for the list of assignments in a SET statement."""

    def __init__(self, source: Statement, session: Session) -> None:
        self._source = source
        self._session = session
        self._cursor = Cursor(source, 1)
        self.warnings: list[RaisedCondition] = []
        """The warnings raised while the values were validated."""

    def assignments(self) -> list[_Assignment]:
        found: list[_Assignment] = []
        self._cursor.listed(lambda: found.extend(self._item()))
        self._cursor.end()
        return found

    def _item(self) -> list[_Assignment]:
        """Parse one comma-separated item, which may expand to several assignments."""
        cursor = self._cursor
        if cursor.accept("NAMES"):
            return self._names()
        if cursor.symbol("@"):
            return [self._user_variable()]

        # A word that is followed by "=" is the name of a variable, even if it is also a keyword.
        if not self._is_at_assigned_name() and (
            cursor.accept("CHARSET") or cursor.accept("CHARACTER", "SET")
        ):
            charset = self._character_set()
            return [
                self._validated("character_set_client", charset),
                self._validated("character_set_results", charset),
            ]

        # The forms are "name", "SESSION name", "@@name" and "@@SESSION.name".
        has_at_signs = cursor.symbol("@@")
        scope = "" if self._is_at_assigned_name() else cursor.accept_any(*_SCOPES)
        if scope and has_at_signs and not cursor.symbol("."):
            raise cursor.problem()
        return [self._system_variable(scope)]

    def _is_at_assigned_name(self) -> bool:
        """Return True if ``=`` or ``:=`` follows the token at the cursor."""
        return self._source.value(self._cursor.at + 1) in _ASSIGNS

    def _name(self) -> str:
        """Consume a name, which may be a reserved word, and return it in lowercase."""
        name = self._source.name(self._cursor.at)
        if not name:
            raise self._cursor.problem()
        self._cursor.at += 1
        return name.lower()

    def _text(self) -> str:
        return self._cursor.string().lower() if self._cursor.is_string else self._name()

    def _system_variable(self, scope: str) -> _Assignment:
        """Parse ``name = value`` for a system variable."""
        name = self._name()
        if self._cursor.symbol("."):
            raise mysql_error(ErrorCode.UNKNOWN_SYSTEM_VARIABLE, f"{name}.{self._name()}")
        value_tokens = self._value_tokens()

        variable = system_variable(name)
        if scope in _GLOBAL_SCOPES:
            raise access_denied("SUPER or SYSTEM_VARIABLES_ADMIN")
        variable.require_settable()

        def validate(requested: Scalar) -> Callable[[], None]:
            stored = validate_variable(variable, requested)
            self.warnings.extend(clamp_warning(variable, requested, stored))
            return partial(self._session.set_variable, variable.name, stored)

        word = self._source.name(value_tokens.start) if len(value_tokens) == 1 else ""
        if word.upper() == "DEFAULT":
            unset = partial(self._session.unset_variable, variable.name)
            return _Assignment(validate=lambda _: unset)
        if word and word.upper() not in _CONSTANTS:
            # A bare word, such as ON, is treated as a string.
            return _Assignment(validate, word)
        return self._assignment(validate, value_tokens)

    def _user_variable(self) -> _Assignment:
        """Parse ``name = value`` after the ``@`` of a user variable."""
        name = self._text()

        def validate(value: Scalar) -> Callable[[], None]:
            def assign() -> None:
                self._session.user_variables[name] = value

            return assign

        return self._assignment(validate, self._value_tokens())

    def _value_tokens(self) -> range:
        """Consume ``= expression``, and return the range of the expression's token indexes.

        The expression ends at the first comma outside parentheses.
        """
        cursor = self._cursor
        if not (cursor.symbol("=") or cursor.symbol(":=")):
            raise cursor.problem()

        start = cursor.at
        depth = 0
        while not cursor.finished:
            kind = self._source.tokens[cursor.at].token_type
            if kind is T.L_PAREN:
                depth += 1
            elif kind is T.R_PAREN:
                depth -= 1
            elif kind is T.COMMA and depth == 0:
                break
            cursor.at += 1

        if cursor.at == start:
            raise cursor.problem()
        return range(start, cursor.at)

    def _assignment(self, validate: Callable[[Scalar], Callable[[], None]], tokens: range) -> _Assignment:
        """Return the assignment of the value in `tokens`. A simple constant needs no evaluation."""
        if len(tokens) == 1:
            token = self._source.tokens[tokens.start]
            if token.token_type is T.STRING:
                return _Assignment(validate, token.text)
            if token.token_type is T.NUMBER and token.text.isdigit() and len(token.text) <= _SMALL_DIGITS:
                return _Assignment(validate, int(token.text))

            word = self._source.word(tokens.start)
            if word in _CONSTANTS:
                return _Assignment(validate, _CONSTANTS[word])

        return _Assignment(validate, expression=self._source.written(tokens.start, tokens.stop))

    def _names(self) -> list[_Assignment]:
        """Parse SET NAMES and return its assignments. See "SET NAMES Statement" in the MySQL manual."""
        charset = self._character_set()
        collation = default_collation(charset)
        if self._cursor.accept("COLLATE"):
            collation, collation_charset = resolve_collation(self._text())
            if collation_charset != charset:
                raise mysql_error(ErrorCode.COLLATION_CHARSET_MISMATCH, collation, charset)

        return [
            self._validated("character_set_client", charset),
            self._validated("character_set_connection", charset),
            self._validated("character_set_results", charset),
            self._validated("collation_connection", collation),
        ]

    def _character_set(self) -> str:
        name = self._text()
        return "utf8mb4" if name == "default" else character_set(name)

    def _validated(self, name: str, value: str) -> _Assignment:
        """Return the assignment of a value that needs no further validation to a system variable."""
        assign = partial(self._session.set_variable, name, value)
        return _Assignment(validate=lambda _: assign)
