"""Executes SET statements for system variables, user variables, character sets and transactions.

Constants are used as written, and all other expressions are evaluated together by one SELECT. Every value is
computed and validated before the first one is assigned. See "SET Statements" in the MySQL manual.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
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
        checked: A function that validates the value and returns a callback that assigns it.
        value: The constant to assign if `expression` is empty.
        expression: The SQL text of the expression to evaluate.
    """

    checked: Callable[[Scalar], Callable[[], None]]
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
    expressions = [one.expression for one in assignments if one.expression]
    try:
        values = iter(await evaluate(expressions) if expressions else ())
    except SqlSyntaxError:
        raise syntax_error(source.text, source.text.index(expressions[0])) from None
    prepared = [one.checked(next(values) if one.expression else one.value) for one in assignments]
    for assign in prepared:
        assign()
    return reader.warned


def split_set_statement(source: Statement) -> tuple[Statement, Statement]:
    """Split ``SET STATEMENT settings FOR statement`` into a SET SESSION and the inner statement.

    Raises:
        SqlSyntaxError: If the statement is malformed (1064).
    """
    end = len(source.tokens)
    at = next((index for index in range(2, end) if source.word(index) == "FOR"), end)
    if not 2 < at < end - 1 or source.word(at + 1) == "SET":
        raise source.problem(at)
    return (
        read_statement("SET SESSION " + source.written(2, at), source.modes),
        read_statement(source.written(at + 1), source.modes),
    )


def _transaction(source: Statement, session: Session) -> None:
    """Execute SET TRANSACTION. See "SET TRANSACTION Statement" in the MySQL manual.

    The access mode is ignored, because the server is always read-only.
    """
    if source.word(1) in _GLOBAL_SCOPES:
        raise access_denied("SUPER or SYSTEM_VARIABLES_ADMIN")
    found = _TRANSACTION.fullmatch(" ".join(map(source.value, range(1, len(source.tokens)))))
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
        self.warned: list[RaisedCondition] = []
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
            return [self._user()]
        is_assigned = self._source.value(cursor.at + 1) in _ASSIGNS
        if not is_assigned and (cursor.accept("CHARSET") or cursor.accept("CHARACTER", "SET")):
            chosen = self._character_set()
            return [self._keep(name, chosen) for name in ("character_set_client", "character_set_results")]
        is_marked = cursor.symbol("@@")
        scope = "" if self._source.value(cursor.at + 1) in _ASSIGNS else cursor.accept_any(*_SCOPES)
        if scope and is_marked and not cursor.symbol("."):
            raise cursor.problem()
        return [self._system(scope)]

    def _name(self) -> str:
        """Consume a name, which may be a reserved word, and return it in lowercase."""
        name = self._source.name(self._cursor.at)
        if not name:
            raise self._cursor.problem()
        self._cursor.at += 1
        return name.lower()

    def _text(self) -> str:
        return self._cursor.string().lower() if self._cursor.is_string else self._name()

    def _system(self, scope: str) -> _Assignment:
        name = self._name()
        if self._cursor.symbol("."):
            raise mysql_error(ErrorCode.UNKNOWN_SYSTEM_VARIABLE, f"{name}.{self._name()}")
        value = self._assigned()
        variable = system_variable(name)
        if scope in _GLOBAL_SCOPES:
            raise access_denied("SUPER or SYSTEM_VARIABLES_ADMIN")
        variable.require_settable()

        def check(requested: Scalar) -> Callable[[], None]:
            value = validate_variable(variable, requested)
            self.warned.extend(clamp_warning(variable, requested, value))
            return lambda: self._session.set_variable(variable.name, value)

        word = self._source.name(value[0]) if len(value) == 1 else ""
        if word.upper() == "DEFAULT":
            return _Assignment(lambda _: lambda: self._session.unset_variable(variable.name))
        if word and word.upper() not in _CONSTANTS:
            # A bare word, such as ON, is treated as a string.
            return _Assignment(check, word)
        return self._assignment(check, value)

    def _user(self) -> _Assignment:
        name = self._text()

        def check(value: Scalar) -> Callable[[], None]:
            return lambda: self._session.user_variables.__setitem__(name, value)

        return self._assignment(check, self._assigned())

    def _assigned(self) -> range:
        """Consume ``= expression``, and return the range of the expression's token indexes.

        The expression ends at the first comma outside parentheses.
        """
        cursor, depth = self._cursor, 0
        if not (cursor.symbol("=") or cursor.symbol(":=")):
            raise cursor.problem()
        start = cursor.at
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

    def _assignment(self, check: Callable[[Scalar], Callable[[], None]], value: range) -> _Assignment:
        token, word = self._source.tokens[value[0]], self._source.word(value[0])
        if len(value) == 1:
            if token.token_type is T.STRING:
                return _Assignment(check, token.text)
            if token.token_type is T.NUMBER and token.text.isdigit() and len(token.text) <= _SMALL_DIGITS:
                return _Assignment(check, int(token.text))
            if word in _CONSTANTS:
                return _Assignment(check, _CONSTANTS[word])
        return _Assignment(check, expression=self._source.written(value.start, value.stop))

    def _names(self) -> list[_Assignment]:
        """Parse SET NAMES and return its assignments. See "SET NAMES Statement" in the MySQL manual."""
        chosen = self._character_set()
        collation = default_collation(chosen)
        if self._cursor.accept("COLLATE"):
            collation, of = resolve_collation(self._text())
            if of != chosen:
                raise mysql_error(ErrorCode.COLLATION_CHARSET_MISMATCH, collation, chosen)
        names = ("character_set_client", "character_set_connection", "character_set_results")
        return [
            *(self._keep(name, chosen) for name in names),
            self._keep("collation_connection", collation),
        ]

    def _character_set(self) -> str:
        wanted = self._text()
        return "utf8mb4" if wanted == "default" else character_set(wanted)

    def _keep(self, name: str, value: str) -> _Assignment:
        return _Assignment(lambda _: lambda: self._session.set_variable(name, value))
