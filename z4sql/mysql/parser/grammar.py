"""MySQL's query grammar, implemented as a sqlglot dialect that rejects any syntax that MySQL rejects.

The rules follow MySQL's own grammar (sql_yacc.yy), and a syntax error is reported at the first token that
cannot continue the statement. The node classes come from sqlglot. Function calls become generic call nodes
that hold the function's name, instead of sqlglot's function-specific nodes.

MySQL manual: SELECT Statement; Expressions; Operator Precedence; Functions and Operators.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Set
from functools import partial
from typing import Any, ClassVar, Final, NoReturn, TypeVar

from sqlglot import exp
from sqlglot.dialects import mysql
from sqlglot.parsers.mysql import MySQLParser
from sqlglot.tokenizer_core import Token
from sqlglot.tokenizer_core import TokenType as T

from z4sql.mysql.errors import InvalidTemporal, ReadOnly, SqlError, UnknownFunction, mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.nodes import HAS_PLUS_SIGN, HEADERS, SOURCE_SPAN
from z4sql.mysql.parser.tokens import CONCAT, NO_MODES, Statement, read_statement, syntax_error
from z4sql.mysql.values.date_parsing import read_time
from z4sql.mysql.values.signatures import SIGNATURES, Signature
from z4sql.mysql.values.temporal import try_temporal

MAX_NESTING: Final = 100
"""Maximum nesting depth of parentheses, function calls, CASE, subqueries and prefix operators."""
MAX_DEPTH: Final = 1500
"""Maximum depth of a syntax tree. The limit is needed because later stages walk the tree recursively."""
MAX_COLUMNS: Final = 4096
MAX_TABLES: Final = 61
"""Maximum number of tables in a join. Like `MAX_COLUMNS`, this is MySQL's own limit.

MySQL manual: Limits on Table Column Count and Row Size; JOIN Clause.
"""
MAX_LIST_ITEMS: Final = 4096
"""Maximum number of items in a list, such as function arguments, CASE branches or row values.

IN lists are limited only by the size of the statement.
"""
_MAX_COUNT: Final = 2**64 - 1

INTO: Final = "into"
"""Key in a query's ``meta`` for the lowercase names of the variables that ``INTO @a, @b`` assigns."""


def _words(listed: str) -> frozenset[str]:
    return frozenset(listed.split())


_Node = exp.Expression
_Rule = Callable[[Any], _Node]
_Read = TypeVar("_Read")

# --- operators, from lowest to highest precedence

_OR, _XOR, _AND, _NOT, _COMPARISON, _PREDICATE, _BIT_OR, _BIT_AND, _SHIFT, _SUM, _PRODUCT, _POWER, _CONCAT = (
    range(1, 14)
)
_BINARY: Final[dict[T, tuple[int, type[_Node]]]] = {
    T.OR: (_OR, exp.Or), T.DPIPE: (_OR, exp.Or), T.XOR: (_XOR, exp.Xor), T.AND: (_AND, exp.And),
    T.DAMP: (_AND, exp.And), T.EQ: (_COMPARISON, exp.EQ), T.NEQ: (_COMPARISON, exp.NEQ),
    T.LT: (_COMPARISON, exp.LT), T.LTE: (_COMPARISON, exp.LTE), T.GT: (_COMPARISON, exp.GT),
    T.GTE: (_COMPARISON, exp.GTE), T.NULLSAFE_EQ: (_COMPARISON, exp.NullSafeEQ),
    T.PIPE: (_BIT_OR, exp.BitwiseOr),
    T.AMP: (_BIT_AND, exp.BitwiseAnd), T.LT_AT: (_SHIFT, exp.BitwiseLeftShift),
    T.AT_GT: (_SHIFT, exp.BitwiseRightShift), T.PLUS: (_SUM, exp.Add), T.DASH: (_SUM, exp.Sub),
    T.STAR: (_PRODUCT, exp.Mul), T.SLASH: (_PRODUCT, exp.Div), T.PERCENT: (_PRODUCT, exp.Mod),
    T.MOD: (_PRODUCT, exp.Mod), T.DIV: (_PRODUCT, exp.IntDiv), T.CARET: (_POWER, exp.BitwiseXor),
    CONCAT: (_CONCAT, exp.DPipe),
}  # fmt: skip
_POSTFIX: Final = {T.IS: _COMPARISON} | dict.fromkeys(
    (T.NOT, T.IN, T.BETWEEN, T.LIKE, T.RLIKE, T.MEMBER_OF, T.SOUNDS_LIKE), _PREDICATE
)

# --- words

_NAMES: Final = frozenset(
    {T.VAR, T.IDENTIFIER, T.ANY, T.END, T.ESCAPE, T.MEMBER_OF, T.OFFSET, T.SOME, T.SOUNDS_LIKE, T.UNKNOWN}
)
_ALIASES: Final = _NAMES | {T.STRING}
_CODECS: Final = {
    "_utf8mb4": "utf-8", "_utf8mb3": "utf-8", "_utf8": "utf-8", "_ascii": "ascii", "_latin1": "ascii",
}  # fmt: skip
_UNITS: Final = _words(
    """
    MICROSECOND SECOND MINUTE HOUR DAY WEEK MONTH QUARTER YEAR SECOND_MICROSECOND MINUTE_MICROSECOND
    MINUTE_SECOND HOUR_MICROSECOND HOUR_SECOND HOUR_MINUTE DAY_MICROSECOND DAY_SECOND DAY_MINUTE
    DAY_HOUR YEAR_MONTH
    """
)
_MODIFIERS: Final = _words(
    """
    HIGH_PRIORITY STRAIGHT_JOIN SQL_NO_CACHE SQL_CALC_FOUND_ROWS SQL_SMALL_RESULT SQL_BIG_RESULT
    SQL_BUFFER_RESULT
    """
)
"""SELECT modifiers, other than ALL and DISTINCT, that are accepted and do not affect the returned rows."""
_WRITES: Final = _words("ALTER CREATE DELETE DROP INSERT MERGE REPLACE TRUNCATE UPDATE")
_SETS: Final = {T.UNION: exp.Union, T.EXCEPT: exp.Except, T.INTERSECT: exp.Intersect}
_ORDERING: Final = ("order", "limit", "offset")
_AFTER_QUERY: Final = frozenset({*_SETS, T.ORDER_BY, T.LIMIT})
_JOINS: Final = frozenset({T.JOIN, T.INNER, T.CROSS, T.LEFT, T.RIGHT, T.NATURAL, T.STRAIGHT_JOIN})

_TEMPORAL: Final = {"DATE": exp.DType.DATE, "TIME": exp.DType.TIME, "TIMESTAMP": exp.DType.TIMESTAMPTZ}
_TEMPORAL_DISPLAY_NAMES: Final = {"DATE": "DATE", "TIME": "TIME", "TIMESTAMP": "DATETIME"}
_CAST: Final = {
    "BINARY": exp.DType.BINARY, "CHAR": exp.DType.CHAR, "CHARACTER": exp.DType.CHAR, "NCHAR": exp.DType.NCHAR,
    "SIGNED": exp.DType.BIGINT, "UNSIGNED": exp.DType.UBIGINT, "DATE": exp.DType.DATE, "YEAR": exp.DType.YEAR,
    "TIME": exp.DType.TIME, "DATETIME": exp.DType.DATETIME,
    "DECIMAL": exp.DType.DECIMAL, "DEC": exp.DType.DECIMAL,
    "JSON": exp.DType.JSON, "REAL": exp.DType.DOUBLE, "DOUBLE": exp.DType.DOUBLE, "FLOAT": exp.DType.FLOAT,
    "POINT": exp.DType.POINT, "LINESTRING": exp.DType.LINESTRING, "POLYGON": exp.DType.POLYGON,
}  # fmt: skip
_COLUMN: Final = _CAST | {
    word: exp.DType[mysql.MySQL.tokenizer_class.KEYWORDS[word].name]
    for word in _words(
        """
        BIGINT BIT BLOB BOOL BOOLEAN ENUM INT INTEGER LONGBLOB LONGTEXT MEDIUMINT MEDIUMTEXT NUMERIC SMALLINT
        TEXT TIMESTAMP TINYINT TINYTEXT VARBINARY VARCHAR
        """
    )
}
"""Type names allowed for JSON_TABLE columns, which include all types allowed in CAST."""

_DISTINCT: Final = _words("AVG COUNT MAX MIN SUM")
_PRECISE: Final = _words(
    """
    CURRENT_TIME CURRENT_TIMESTAMP CURTIME LOCALTIME LOCALTIMESTAMP NOW SYSDATE UTC_TIME UTC_TIMESTAMP
    """
)
"""The functions that take a fractional seconds precision as their argument, as in NOW(3).

The grammar does not allow an arbitrary expression for this argument.
"""
_COMMENTED: Final = re.compile(r"/\*!(?:\d{5,6})?|\*/")


def _build_call(name: str, arguments: list[_Node]) -> _Node:
    """Build a generic function call node, which is an aggregate node if `SIGNATURES` lists it as one."""
    function = SIGNATURES.get(name.upper())
    node = exp.AnonymousAggFunc if function is not None and function.kind == "aggregate" else exp.Anonymous
    return node(this=name, expressions=arguments)


class MySQL(mysql.MySQL):
    """The strict MySQL dialect. It replaces sqlglot's built-in ``mysql`` dialect, even in lookups by name."""

    def tokenize(self, sql: str, dialect: Any = None) -> list[Token]:
        return read_statement(sql).tokens

    class Parser(MySQLParser):
        def reset(self) -> None:
            super().reset()
            self._depth = 0
            self._variables: tuple[str, ...] = ()
            self._deferred_error: SqlError | None = None

        # --- tokens

        def _fail(self, token: Token | None = None) -> NoReturn:
            """Raise a syntax error (1064) at ``token``, or at the current token by default."""
            token = token or self._curr
            raise syntax_error(self.sql, token.start if token else len(self.sql))

        def _defer_error(self, error: SqlError) -> None:
            """Defer ``error`` until the whole statement is parsed, so that syntax errors take precedence."""
            self._deferred_error = self._deferred_error or error

        def _expect(self, kind: T) -> None:
            if self._curr.token_type is not kind:
                self._fail()
            self._advance()

        def _expect_word(self, *words: str) -> str:
            """Consume one of ``words`` and return it in uppercase, or raise a syntax error.

            Matching is by text, so it also works for keywords that have no token type.
            """
            if not self._at_word(*words):
                self._fail()
            self._advance()
            return str(self._prev.text).upper()

        def _at_word(self, *words: str) -> bool:
            kind = self._curr.token_type
            return kind is not T.STRING and kind is not T.IDENTIFIER and self._curr.text.upper() in words

        def _accept_word(self, *words: str) -> bool:
            """Consume the sequence ``words`` if it comes next, and return whether it did.

            If the first two words match but a later one does not, raise a syntax error.
            """
            if not self._at_word(words[0]) or (len(words) > 1 and self._next.text.upper() != words[1]):
                return False
            self._advance()
            for word in words[1:]:
                self._expect_word(word)
            return True

        def _comma_list(self, rule: Callable[[], _Node], most: int = MAX_LIST_ITEMS) -> list[_Node]:
            """Parse a comma-separated list of one or more items, using ``rule`` for each item.

            Raises:
                SqlError: If the list has more than ``most`` items (3170).
            """
            items = [rule()]
            while self._match(T.COMMA):
                items.append(rule())
            if len(items) > most:
                raise _too_long(most)
            return items

        def _operations(self) -> list[_Node]:
            return self._comma_list(self._operation)

        def _parenthesized(self, rule: Callable[[], _Read]) -> _Read:
            """Parse ``rule`` enclosed in parentheses and return its result."""
            self._enter_nesting()
            self._expect(T.L_PAREN)
            found = rule()
            self._expect(T.R_PAREN)
            self._depth -= 1
            return found

        def _list_in_parentheses(self, rule: Callable[[], _Node]) -> list[_Node]:
            return self._parenthesized(partial(self._comma_list, rule))

        def _names(self) -> list[_Node]:
            """Parse an optional parenthesized list of column names."""
            return self._list_in_parentheses(self._identifier) if self._curr.token_type is T.L_PAREN else []

        def _source_span(self, start: int) -> tuple[int, int]:
            """Return the start and end offsets of the text parsed from token index ``start`` up to now."""
            return self._tokens[start].start, self._prev.end + 1

        def _identifier(self) -> exp.Identifier:
            token = self._curr
            if token.token_type not in _NAMES:
                self._fail()
            self._advance()
            return exp.Identifier(this=token.text, quoted=token.token_type is T.IDENTIFIER)

        def _enter_nesting(self) -> None:
            """Increase the nesting depth by one, and raise error 1436 if it exceeds `MAX_NESTING`."""
            self._depth += 1
            if self._depth > MAX_NESTING:
                raise nesting_error()

        # --- queries

        def _parse_statement(self) -> _Node:
            if not self._curr:
                raise mysql_error(ErrorCode.EMPTY_QUERY)
            if self._at_word(*_WRITES):
                raise ReadOnly()
            if not self._at_query() and self._curr.token_type is not T.L_PAREN:
                self._fail()
            query = self._query()
            if self._curr:
                self._fail()
            if self._deferred_error is not None:
                raise self._deferred_error
            if self._variables:
                query.meta[INTO] = self._variables
            return query

        def _at_query(self) -> bool:
            kind = self._curr.token_type
            if kind is T.VALUES:
                return self._next.token_type is T.ROW
            return kind is T.SELECT or kind is T.WITH or kind is T.TABLE

        def _query(self, first: _Node | None = None) -> _Node:
            """Parse a complete query, including WITH, set operations, ORDER BY and LIMIT.

            ``first`` is the query's first operand, if the caller has already parsed it.
            """
            self._enter_nesting()
            with_ = self._with() if first is None and self._curr.token_type is T.WITH else None
            if with_ is not None and self._at_word("DELETE", "UPDATE"):
                raise ReadOnly()
            query = self._set_operations(first or self._single(), T.UNION, T.EXCEPT)
            if self._curr.token_type in (T.ORDER_BY, T.LIMIT):
                while isinstance(query, exp.Subquery) and not any(map(query.this.args.get, _ORDERING)):
                    # Treat a clause after the parentheses as if it were inside them.
                    query = query.this
            if self._curr.token_type is T.ORDER_BY:
                query.set("order", self._order())
            if self._curr.token_type is T.LIMIT:
                self._limit(query)
            while self._curr.token_type in (T.INTO, T.FOR, T.LOCK):
                if self._curr.token_type is T.INTO:
                    self._into()
                else:
                    self._lock()
            query.set("with_", with_)
            self._depth -= 1
            return query

        def _set_operations(self, this: _Node, *kinds: T) -> _Node:
            """Parse the set operations of the given ``kinds`` that follow the operand ``this``.

            INTERSECT has higher precedence than UNION and EXCEPT.
            """
            if T.INTERSECT not in kinds:
                this = self._set_operations(this, T.INTERSECT)
            while self._curr.token_type in kinds:
                if self._variables and self._depth == 1:
                    raise mysql_error(ErrorCode.MISPLACED_INTO)
                operation = _SETS[self._curr.token_type]
                self._advance()
                distinct = not self._match(T.ALL)
                if distinct:
                    self._match(T.DISTINCT)
                other = self._single()
                if T.INTERSECT not in kinds and self._curr.token_type is T.INTERSECT:
                    other = exp.Subquery(this=self._set_operations(other, T.INTERSECT))
                this = operation(this=this, distinct=distinct, expression=other)
            return this

        def _single(self) -> _Node:
            """Parse one operand of a set operation: SELECT, TABLE, VALUES or a parenthesized query."""
            match self._curr.token_type:
                case T.SELECT:
                    return self._select()
                case T.TABLE:
                    start = self._index
                    self._advance()
                    query = exp.Select(expressions=[exp.Star()], from_=exp.From(this=self._table_name()))
                    query.meta[SOURCE_SPAN] = self._source_span(start)
                    return query
                case T.VALUES if self._next.token_type is T.ROW:
                    return self._rows()
                case _:
                    return exp.Subquery(this=self._parenthesized(self._query))

        def _select(self) -> _Node:
            self._advance()
            quantifiers = set()
            while self._curr.token_type in (T.ALL, T.DISTINCT) or self._at_word(*_MODIFIERS):
                quantifiers.add(self._curr.token_type)
                self._advance()
            if {T.ALL, T.DISTINCT} <= quantifiers:
                raise mysql_error(ErrorCode.WRONG_USAGE)
            headers: list[str] = []
            columns = [exp.Star() if self._match(T.STAR) else self._column_of_list(headers)]
            headers = headers or [""]
            while self._match(T.COMMA):
                columns.append(self._column_of_list(headers))
            if len(columns) > MAX_COLUMNS:
                raise mysql_error(ErrorCode.TOO_MANY_FIELDS)
            query = exp.Select(expressions=columns)
            if any(headers):
                query.meta[HEADERS] = headers
            if T.DISTINCT in quantifiers:
                query.set("distinct", exp.Distinct())
            if self._curr.token_type is T.INTO:
                self._into()
            if self._match(T.FROM) and not self._accept_word("DUAL"):
                table = self._joined(self._table())
                joins = table.args.pop("joins", None)
                query.set("from_", exp.From(this=table))
                query.set("joins", joins)
            query.meta[SOURCE_SPAN] = (self._prev.end + 1,) * 2
            if self._match(T.WHERE):
                start = self._index
                query.set("where", exp.Where(this=self._operation()))
                query.meta[SOURCE_SPAN] = self._source_span(start)
            if self._match(T.GROUP_BY):
                query.set("group", self._group())
            if self._match(T.HAVING):
                query.set("having", exp.Having(this=self._operation()))
            if self._match(T.WINDOW):
                query.set("windows", self._comma_list(self._named_window))
            return query

        def _column_of_list(self, headers: list[str]) -> _Node:
            """Parse one item of a select list and append its generated column name to ``headers``.

            The appended name is empty if the item has an alias or is a column reference.
            """
            stars = self._stars_of_table()
            if stars is not None:
                headers.append("")
                return stars
            start, column, end = self._index, self._operation(), self._index
            if self._accept_alias():
                headers.append("")
                return exp.Alias(this=column, alias=self._alias())
            headers.append("" if isinstance(column, exp.Column) else self._header(start, end))
            return column

        def _header(self, start: int, end: int) -> str:
            """Return the result column name for an unnamed expression made of tokens ``start:end``.

            The name is the expression's source text. A string literal is named by its value, and adjacent
            string literals by the value of the first one.
            """
            tokens = self._tokens[start:end]
            while (
                tokens[0].token_type is T.L_PAREN
                and tokens[1].token_type is not T.SELECT
                and tokens[-1].token_type is T.R_PAREN
                and len(tokens) < 5
            ):
                tokens = tokens[1:-1]
            texts = tokens[1:] if tokens[0].token_type in (T.PLUS, T.INTRODUCER) else tokens
            if all(token.token_type in (T.STRING, T.NATIONAL_STRING) for token in texts):
                return str(texts[0].text).lstrip(" ")
            if len(tokens) == 2 and tokens[0].token_type is T.PLUS:
                tokens = texts
            text = str(self.sql[tokens[0].start : tokens[-1].end + 1])
            return _COMMENTED.sub("", text).rstrip() if "/*!" in text else text

        def _accept_alias(self) -> bool:
            """Consume an optional AS and return whether an alias follows."""
            return self._match(T.ALIAS) or self._curr.token_type in _ALIASES

        def _alias(self) -> exp.Identifier:
            if self._match(T.STRING):
                return exp.Identifier(this=self._prev.text, quoted=True)
            return self._identifier()

        def _stars_of_table(self) -> _Node | None:
            """Parse ``table.*`` or ``database.table.*``, or return None if neither comes next."""
            tokens = self._tokens[self._index + 1 : self._index + 5]
            dots = [token.token_type for token in tokens]
            if dots[:2] != [T.DOT, T.STAR] and dots[::2] + dots[3:] != [T.DOT, T.DOT, T.STAR]:
                return None
            names = [self._identifier()]
            self._advance()
            if self._curr.token_type is not T.STAR:
                names.insert(0, self._identifier())
                self._advance()
            self._advance()
            return exp.Column(this=exp.Star(), table=names[0], db=names[1] if len(names) > 1 else None)

        def _rows(self) -> _Node:
            """Parse ``VALUES ROW(1, 2), ROW(3, 4)`` into a UNION ALL of SELECTs.

            MySQL manual: VALUES Statement.
            """
            self._advance()
            first, *others = [row.expressions for row in self._comma_list(self._row, MAX_DEPTH)]
            named = [exp.alias_(one, f"column_{at}", quoted=True) for at, one in enumerate(first)]
            query: _Node = exp.Select(expressions=named)
            for number, cells in enumerate(others, 2):
                if len(cells) != len(first):
                    raise mysql_error(ErrorCode.WRONG_VALUE_COUNT_ON_ROW, number)
                query = exp.Union(this=query, expression=exp.Select(expressions=cells), distinct=False)
            return query

        def _row(self) -> _Node:
            self._expect(T.ROW)
            if self._curr.token_type is T.L_PAREN and self._next.token_type is T.R_PAREN:
                raise mysql_error(ErrorCode.TABLE_VALUE_CONSTRUCTOR_MUST_HAVE_COLUMNS)
            return exp.Tuple(expressions=self._parenthesized(self._operations))

        def _with(self) -> _Node:
            self._advance()
            recursive = self._match(T.RECURSIVE)
            return exp.With(expressions=self._comma_list(self._common_table), recursive=recursive or None)

        def _common_table(self) -> _Node:
            name = self._identifier()
            alias = exp.TableAlias(this=name, columns=self._names())
            self._expect(T.ALIAS)
            return exp.CTE(this=self._parenthesized(self._query), alias=alias)

        def _group(self) -> _Node:
            self._expect_word("BY")
            if self._at_word("ROLLUP") and self._next.token_type is T.L_PAREN:
                self._advance()
                return exp.Group(expressions=self._parenthesized(self._operations), rollup=[exp.Rollup()])
            group = exp.Group(expressions=self._operations())
            if self._match(T.WITH):
                self._expect_word("ROLLUP")
                group.set("rollup", [exp.Rollup()])
            return group

        def _order(self, this: _Node | None = None) -> _Node:
            self._advance()
            self._expect_word("BY")
            return exp.Order(this=this, expressions=self._comma_list(self._ordered))

        def _ordered(self) -> _Node:
            this = self._operation()
            desc = True if self._match(T.DESC) else False if self._match(T.ASC) else None
            return exp.Ordered(this=this, desc=desc, nulls_first=not desc)

        def _limit(self, query: _Node) -> None:
            self._advance()
            first = self._count()
            if self._match(T.COMMA):
                query.set("offset", exp.Offset(expression=first))
                first = self._count()
            elif self._match(T.OFFSET):
                query.set("offset", exp.Offset(expression=self._count()))
            query.set("limit", exp.Limit(expression=first))

        def _count(self) -> _Node:
            """Parse a LIMIT or OFFSET value, which must be an integer literal or a placeholder."""
            token = self._curr
            if self._match(T.PLACEHOLDER):
                return exp.Placeholder()
            digits = token.text if token.token_type is T.NUMBER else ""
            if not (digits.isdecimal() and len(digits) <= 20 and int(digits) <= _MAX_COUNT):
                self._fail()
            self._advance()
            return exp.Literal.number(digits)

        def _into(self) -> None:
            """Parse an INTO clause and record its user variables.

            MySQL manual: SELECT ... INTO Statement.
            """
            self._advance()
            if self._at_word("OUTFILE", "DUMPFILE"):
                raise ReadOnly()
            if self._curr.token_type is not T.PARAMETER:
                name = self._identifier().name
                raise mysql_error(ErrorCode.SP_UNDECLARED_VAR, name)
            if self._depth > 1:
                raise mysql_error(ErrorCode.MISPLACED_INTO)
            if self._variables:
                raise mysql_error(ErrorCode.MULTIPLE_INTO_CLAUSES)
            self._variables = tuple(one.name.lower() for one in self._comma_list(self._user_variable))

        def _lock(self) -> None:
            """Parse and discard a locking clause. Queries read a snapshot, so they need no locks."""
            if self._match(T.LOCK):
                self._expect(T.IN)
                self._expect_word("SHARE")
                self._expect_word("MODE")
                return
            self._advance()
            self._expect_word("UPDATE", "SHARE")
            if self._accept_word("OF"):
                self._comma_list(self._table_name)
            if self._accept_word("SKIP"):
                self._expect_word("LOCKED")
            else:
                self._accept_word("NOWAIT")

        # --- tables

        def _joins(self) -> list[exp.Join]:
            """Parse the JOIN clauses that come next in the statement.

            An ON or USING clause is attached to the most recent join that has no condition yet.
            """
            joins: list[exp.Join] = []
            waiting: list[int] = []
            while True:
                kind = self._curr.token_type
                if waiting and kind in (T.ON, T.USING):
                    at = waiting.pop()
                    self._condition(joins[at])
                    _add_joins(joins[at].this, joins[at + 1 :])
                    del joins[at + 1 :]
                    continue
                if any(joins[at].side for at in waiting) and kind not in _JOINS:
                    self._fail()
                if kind is T.COMMA:
                    self._advance()
                    waiting.clear()
                    joins.append(exp.Join(this=self._table()))
                elif kind in _JOINS:
                    joins.append(self._join())
                    if not joins[-1].args.get("method"):
                        waiting.append(len(joins) - 1)
                else:
                    break
                if len(joins) >= MAX_TABLES:
                    raise mysql_error(ErrorCode.TOO_MANY_TABLES, MAX_TABLES)
            return joins

        def _join(self) -> exp.Join:
            side = method = None
            if not self._match(T.STRAIGHT_JOIN):
                method = "NATURAL" if self._match(T.NATURAL) else None
                if self._match_set((T.LEFT, T.RIGHT)):
                    side = self._prev.text.upper()
                    self._match(T.OUTER)
                elif not self._match(T.INNER) and method is None:
                    self._match(T.CROSS)
                self._expect(T.JOIN)
            return exp.Join(this=self._table(), side=side, method=method)

        def _condition(self, join: _Node) -> None:
            if self._match(T.ON):
                start = self._index
                join.set("on", self._operation())
                join.meta[SOURCE_SPAN] = self._source_span(start)
            else:
                self._advance()
                join.set("using", self._list_in_parentheses(self._identifier))

        def _table(self) -> _Node:
            """Parse one table reference of a FROM clause, including its alias."""
            if self._curr.token_type is T.L_PAREN:
                return self._with_alias(self._inside_parentheses())
            if self._match(T.LATERAL):
                query = self._parenthesized(self._query)
                alias = self._table_alias()
                if alias is None:
                    self._defer_error(mysql_error(ErrorCode.DERIVED_MUST_HAVE_ALIAS))
                return exp.Lateral(this=exp.Subquery(this=query), alias=alias)
            if self._at_word("JSON_TABLE") and self._next.token_type is T.L_PAREN:
                self._advance()
                table = exp.Table(this=self._parenthesized(self._json_table))
                table.set("alias", self._table_alias())
                if not table.alias:
                    self._defer_error(mysql_error(ErrorCode.TF_MUST_HAVE_ALIAS))
                return table
            start = self._index
            table = self._table_name()
            if self._match(T.PARTITION):
                self._list_in_parentheses(self._identifier)
                self._defer_error(mysql_error(ErrorCode.PARTITION_CLAUSE_ON_NONPARTITIONED))
            table.set("alias", self._table_alias())
            while self._match_set((T.USE, T.FORCE, T.IGNORE)):
                self._index_hint()
            table.meta[SOURCE_SPAN] = self._source_span(start)
            return table

        def _table_name(self) -> exp.Table:
            name, database = self._identifier(), None
            if self._match(T.DOT):
                name, database = self._identifier(), name
            return exp.Table(this=name, db=database)

        def _table_alias(self) -> _Node | None:
            if not self._match(T.ALIAS) and self._curr.token_type not in _NAMES:
                return None
            return exp.TableAlias(this=self._identifier(), columns=self._names())

        def _with_alias(self, table: _Node) -> _Node:
            """Parse the required alias after a derived table. Return any other table unchanged."""
            if _is_nameless(table):
                table.set("alias", self._table_alias())
                if _is_nameless(table):
                    self._defer_error(mysql_error(ErrorCode.DERIVED_MUST_HAVE_ALIAS))
            return table

        def _inside_parentheses(self) -> _Node:
            """Parse parenthesized joined tables or a parenthesized query, allowing nested parentheses."""
            self._enter_nesting()
            self._advance()
            if self._at_query():
                this: _Node = exp.Subquery(this=self._query())
            elif self._curr.token_type is not T.L_PAREN:
                this = self._joined(self._table())
            else:
                this = self._inside_parentheses()
                if _is_nameless(this) and self._curr.token_type in _AFTER_QUERY:
                    this = exp.Subquery(this=self._query(this))
                elif not self._match(T.R_PAREN, advance=False):
                    this = self._joined(self._with_alias(this))
            self._expect(T.R_PAREN)
            self._depth -= 1
            return this

        def _joined(self, table: _Node) -> _Node:
            _add_joins(table, self._joins())
            return table

        def _index_hint(self) -> None:
            is_use = self._prev.token_type is T.USE
            if not self._match(T.INDEX):
                self._expect(T.KEY)
            if self._match(T.FOR) and not self._match(T.JOIN):
                self._expect_word("ORDER", "GROUP")
                self._expect_word("BY")
            if is_use and self._next.token_type is T.R_PAREN:
                self._advance(2)
            else:
                self._list_in_parentheses(self._index_name)

        def _index_name(self) -> _Node:
            return exp.to_identifier("PRIMARY") if self._accept_word("PRIMARY") else self._identifier()

        # --- expressions

        def _operation(self, least: int = _OR, this: _Node | None = None) -> _Node:
            """Parse an expression, stopping at the first operator whose precedence is lower than ``least``.

            ``this`` is the first operand, if the caller has already parsed it.
            """
            most = _CONCAT
            if this is not None:
                pass
            elif self._curr.token_type is T.NOT and least <= _NOT:
                self._advance()
                self._enter_nesting()
                this, most = exp.Not(this=self._operation(_NOT)), _AND
                self._depth -= 1
            else:
                this = self._operand()
            while True:
                kind = self._curr.token_type
                found = _BINARY.get(kind)
                if found is not None:
                    rank, node = found
                    if not least <= rank <= most:
                        return this
                    self._advance()
                    compares = rank == _COMPARISON and self._curr.token_type in (T.ALL, T.ANY, T.SOME)
                    other = self._quantified_subquery() if compares else self._operation(rank + 1)
                    is_text = kind is CONCAT
                    this = (
                        _build_call("CONCAT", [this, other]) if is_text else node(this=this, expression=other)
                    )
                else:
                    rank = _POSTFIX.get(kind, 0)
                    if not least <= rank <= most:
                        return this
                    this, most = self._is(this) if kind is T.IS else (self._predicate(this), _COMPARISON)

        def _is(self, this: _Node) -> tuple[_Node, int]:
            """Parse ``IS [NOT]`` followed by NULL, TRUE, FALSE or UNKNOWN.

            Returns:
                The node, and the highest precedence allowed for the next operator.
            """
            self._advance()
            negated, most = self._match(T.NOT), _AND
            if self._match(T.NULL):
                found, most = exp.Is(this=this, expression=exp.Null()), _COMPARISON
            elif self._match(T.UNKNOWN):
                found = exp.Is(this=this, expression=exp.Null())
            elif self._match(T.TRUE) or self._match(T.FALSE):
                found = exp.Is(this=this, expression=exp.Boolean(this=self._prev.token_type is T.TRUE))
            else:
                self._fail()
            return exp.Not(this=found) if negated else found, most

        def _predicate(self, this: _Node) -> _Node:
            """Parse an IN, BETWEEN, LIKE, REGEXP, MEMBER OF or SOUNDS LIKE predicate on ``this``."""
            negated = self._match(T.NOT)
            kind = self._curr.token_type
            if _POSTFIX.get(kind) != _PREDICATE or (negated and kind in (T.NOT, T.MEMBER_OF, T.SOUNDS_LIKE)):
                self._fail()
            self._advance()
            match kind:
                case T.LIKE:
                    pattern, escape = self._operand(), self._operand() if self._match(T.ESCAPE) else None
                    return exp.Like(this=this, expression=pattern, negate=negated or None, escape=escape)
                case T.MEMBER_OF:
                    self._accept_word("OF")
                    found: _Node = exp.JSONArrayContains(
                        this=this, expression=self._parenthesized(self._operand)
                    )
                case T.SOUNDS_LIKE:
                    self._expect(T.LIKE)
                    other = _build_call("SOUNDEX", [self._operation(_BIT_OR)])
                    found = exp.EQ(this=_build_call("SOUNDEX", [this]), expression=other)
                case T.RLIKE:
                    found = _build_call("REGEXP_LIKE", [this, self._operation(_BIT_OR)])
                case T.BETWEEN:
                    low = self._operation(_BIT_OR)
                    self._expect(T.AND)
                    found = exp.Between(this=this, low=low, high=self._operation(_PREDICATE))
                case _:
                    found = self._in(this)
            return exp.Not(this=found) if negated else found

        def _in(self, this: _Node) -> _Node:
            listed = self._parentheses(len(self._tokens))
            if isinstance(listed, exp.Subquery):
                return exp.In(this=this, query=listed)
            return exp.In(this=this, expressions=listed.expressions or [listed.this])

        def _operand(self) -> _Node:
            rule = self._OPERANDS.get(self._curr.token_type)
            if rule is None:
                self._fail()
            this = rule(self)
            while self._match(T.COLLATE):
                name = self._prev.text if self._match(T.STRING) else self._identifier().name
                this = exp.Collate(this=this, expression=exp.var(name))
            return this

        def _prefixed(self) -> _Node:
            self._enter_nesting()
            kind = self._curr.token_type
            self._advance()
            this = self._operand()
            self._depth -= 1
            match kind:
                case T.DASH:
                    return exp.Neg(this=this)
                case T.TILDE:
                    return exp.BitwiseNot(this=this)
                case T.EXCLAMATION:
                    return exp.Paren(this=exp.Not(this=this))
                case T.BINARY:
                    return exp.Cast(this=this, to=_data_type(exp.DType.BINARY))
                case _:
                    this.meta[HAS_PLUS_SIGN] = True
                    return this

        def _string(self) -> _Node:
            """Parse a string literal, concatenating any adjacent string literals."""
            text = self._curr.text
            self._advance()
            while self._match(T.STRING):
                text += self._prev.text
            return exp.Literal.string(text)

        def _constant(self) -> _Node:
            self._advance()
            kind, text = self._prev.token_type, self._prev.text
            match kind:
                case T.NUMBER:
                    return exp.Literal.number(f"0{text}" if text[0] == "." else text)
                case T.HEX_STRING:
                    return exp.HexString(this=text)
                case T.BIT_STRING:
                    return exp.BitString(this=text)
                case T.NULL:
                    return exp.Null()
                case T.PLACEHOLDER:
                    return exp.Placeholder()
                case _:
                    return exp.Boolean(this=kind is T.TRUE)

        def _introduced_literal(self) -> _Node:
            """Parse a literal that has a character set introducer, such as ``_utf8mb4'..'``.

            The errors below are deferred until the whole statement is parsed.

            MySQL manual: Character Set Introducers.

            Raises:
                SqlError: If the bytes are not valid in the character set (1300).
                Unsupported: If the character set is not UTF-8, ASCII, latin1 or binary, or if a latin1
                    literal is not ASCII. All text in z4 is UTF-8.
            """
            self._advance()
            name = self._prev.text.lower()
            if self._curr.token_type not in (T.STRING, T.HEX_STRING, T.BIT_STRING):
                self._fail()
            constant = self._string() if self._curr.token_type is T.STRING else self._constant()
            is_text = isinstance(constant, exp.Literal)
            if name == "_binary":
                return exp.Cast(this=constant, to=_data_type(exp.DType.BINARY)) if is_text else constant
            data = constant.name.encode() if is_text else constant_bytes(constant)
            try:
                return exp.Literal.string(data.decode(_CODECS[name]))
            except KeyError:
                self._defer_error(unsupported(f"the character set introducer {name}", by="MySQL"))
            except UnicodeDecodeError as error:
                hex_bytes = data[error.start : error.start + 6].hex().upper()
                if len(data) > error.start + 6:
                    hex_bytes += "..."
                set_ = "utf8mb3" if name == "_utf8" else name[1:]
                other = unsupported("_latin1 with non-ASCII characters", by="MySQL")
                wrong = SqlError(
                    f"Invalid {set_} character string: '{hex_bytes}'", code=ErrorCode.INVALID_CHARACTER_STRING
                )
                self._defer_error(other if name == "_latin1" else wrong)
            return exp.Null()

        def _parentheses(self, most: int = MAX_LIST_ITEMS) -> _Node:
            """Parse a parenthesized expression, row constructor or subquery."""
            self._enter_nesting()
            self._expect(T.L_PAREN)
            if self._at_query():
                this: _Node = exp.Subquery(this=self._query())
            else:
                this = self._operation()
                if self._match(T.COMMA):
                    this = exp.Tuple(expressions=[this, *self._comma_list(self._operation, most)])
                elif isinstance(this, exp.Subquery):
                    continues = self._curr.token_type in _AFTER_QUERY
                    this = exp.Subquery(this=self._query(this) if continues else this)
                else:
                    this = exp.Paren(this=this)
            self._expect(T.R_PAREN)
            self._depth -= 1
            return this

        def _user_variable(self) -> _Node:
            """Parse a user variable, ``@name``. The name may contain dots or use any kind of quotes."""
            self._expect(T.PARAMETER)
            if self._match(T.STRING):
                return exp.Parameter(this=exp.Literal.string(self._prev.text))
            name = self._identifier()
            if name.quoted:
                return exp.Parameter(this=name)
            parts = [name.name]
            while self._match(T.DOT):
                parts.append(self._identifier().name)
            return exp.Parameter(this=exp.var(".".join(parts)))

        def _assignable(self) -> _Node:
            this = self._user_variable()
            is_set = self._match(T.COLON_EQ)
            return exp.PropertyEQ(this=this, expression=self._operation()) if is_set else this

        def _system_variable(self) -> _Node:
            self._advance()
            name, scope = self._identifier(), None
            if self._match(T.DOT):
                scope, name = name.name, self._identifier()
            return exp.SessionParameter(this=name, kind=scope)

        def _name(self) -> _Node:
            """Parse an operand that starts with a name: a column, a function call or ``DATE'..'``."""
            token, next_type = self._curr, self._next.token_type
            if next_type is T.L_PAREN:
                return self._call()
            if next_type is T.STRING and token.token_type is T.VAR and token.text.upper() in _TEMPORAL:
                return self._temporal_literal()
            parts = [self._identifier()]
            while self._match(T.DOT):
                if len(parts) == 3:
                    self._fail(self._prev)
                if self._next.token_type is T.L_PAREN and self._curr.token_type is not T.L_PAREN:
                    return self._qualified_call(parts[0].name)
                parts.append(self._identifier())
            column = exp.Column(this=parts[-1])
            if len(parts) > 1:
                column.set("table", parts[-2])
            if len(parts) > 2:
                column.set("db", parts[0])
            if not self._match_set((T.ARROW, T.DARROW)):
                return column
            is_text = self._prev.token_type is T.DARROW
            member = _build_call("JSON_EXTRACT", [column, self._text()])
            return _build_call("JSON_UNQUOTE", [member]) if is_text else member

        def _text(self) -> _Node:
            """Parse a single string literal at a position where the grammar allows no other expression."""
            self._expect(T.STRING)
            return exp.Literal.string(self._prev.text)

        def _number(self) -> _Node:
            self._expect(T.NUMBER)
            return exp.Literal.number(self._prev.text)

        def _temporal_literal(self) -> _Node:
            """Parse a DATE, TIME or TIMESTAMP literal. An invalid value defers `InvalidTemporal` (1525)."""
            word, text = self._curr.text.upper(), self._next.text
            self._advance(2)
            moment = None if word == "TIME" else try_temporal(text)
            right = read_time(text)[1] if word == "TIME" else moment and moment.is_date == (word == "DATE")
            if not right:
                self._defer_error(
                    InvalidTemporal(f"Incorrect {_TEMPORAL_DISPLAY_NAMES[word]} value: '{text}'")
                )
            to = _data_type(_TEMPORAL[word])
            fraction = re.search(r"\.(\d{1,6})", text) if word == "TIME" else None
            if fraction is not None:
                to.set("expressions", [exp.DataTypeParam(this=exp.Literal.number(len(fraction[1])))])
            return exp.Cast(this=exp.Literal.string(text), to=to)

        def _interval(self) -> _Node:
            """Parse an interval such as ``INTERVAL 1 DAY``, or a call of the ``INTERVAL(a, b)`` function."""
            self._advance()
            amount = None
            if self._curr.token_type is T.L_PAREN:
                amount = self._operand()
                if isinstance(amount, exp.Tuple):
                    return exp.Interval(this=amount)
            return exp.Interval(this=self._operation(this=amount), unit=self._unit())

        def _interval_of_sum(self) -> _Node:
            is_added = self._prev.token_type in (T.PLUS, T.DASH)
            interval = self._interval()
            if not is_added and "unit" in interval.args and self._curr.token_type is not T.PLUS:
                self._fail()
            return interval

        def _unit(self, known: Container[str] = _UNITS) -> _Node:
            unit = self._curr.text.upper().removeprefix("SQL_TSI_")
            if unit not in known or self._curr.token_type in (T.STRING, T.IDENTIFIER):
                self._fail()
            self._advance()
            return exp.var(unit)

        def _case(self) -> _Node:
            self._enter_nesting()
            self._advance()
            this = None if self._curr.token_type is T.WHEN else self._operation()
            branches: list[_Node] = []
            while self._match(T.WHEN) or not branches:
                if not branches and self._prev.token_type is not T.WHEN:
                    self._fail()
                condition = self._operation()
                self._expect(T.THEN)
                branches.append(exp.If(this=condition, true=self._operation()))
            if len(branches) > MAX_LIST_ITEMS:
                raise _too_long(MAX_LIST_ITEMS)
            otherwise = self._operation() if self._match(T.ELSE) else None
            self._expect(T.END)
            self._depth -= 1
            return exp.Case(this=this, ifs=branches, default=otherwise)

        def _quantified_subquery(self) -> _Node:
            """Parse EXISTS, ANY, SOME or ALL and the subquery that follows it."""
            node: Any = self.SUBQUERY_PREDICATES[self._curr.token_type]
            self._advance()
            query = self._parenthesized(self._query)
            return node(this=query if node is exp.Exists else exp.Subquery(this=query))  # type: ignore[no-any-return]

        # --- functions

        def _call(self) -> _Node:
            token, name = self._curr, self._curr.text.upper()
            if token.token_type is T.IDENTIFIER:
                raise mysql_error(ErrorCode.FUNC_INEXISTENT_NAME_COLLISION, token.text)
            self._enter_nesting()
            self._advance(2)
            function, rule = SIGNATURES.get(name), self._CALLS.get(name)
            this = rule(self) if rule else _build_call(token.text, self._arguments(token, function))
            self._expect(T.R_PAREN)
            self._depth -= 1
            kind = "" if function is None else function.kind
            has_window = kind == "window" or (kind == "aggregate" and self._curr.token_type is T.OVER)
            return self._over_clause(this, name) if has_window else this

        def _qualified_call(self, database: str) -> _Node:
            if database.lower() != "sys":
                self._defer_error(UnknownFunction(f"FUNCTION {database}.{self._curr.text} does not exist"))
            return self._call()

        def _arguments(self, token: Token, function: Signature | None) -> list[_Node]:
            """Parse the arguments of a call and check their number against the signature ``function``.

            The number is not checked if ``function`` is None, which means that the function is unknown.

            Raises:
                SqlError: If there are too few or too many arguments. The code is 1064 for functions whose
                    argument count is part of MySQL's grammar, and 1582 for the others.
            """
            found: list[_Node] = []
            most = MAX_LIST_ITEMS if function is None or function.is_counted else function.most
            if token.text.upper() in _DISTINCT and not self._match(T.ALL) and self._match(T.DISTINCT):
                return [exp.Distinct(expressions=[self._operation()])]
            is_precise = token.text.upper() in _PRECISE
            if is_precise and self._curr.token_type not in (T.R_PAREN, T.NUMBER, T.PLACEHOLDER):
                self._fail()
            while self._curr.token_type is not T.R_PAREN or found:
                if len(found) == most and most == MAX_LIST_ITEMS:
                    raise _too_long(MAX_LIST_ITEMS)
                if len(found) == most:
                    self._fail(self._prev if found else None)
                found.append(self._operation())
                if (function is None or function.is_counted) and self._accept_alias():
                    # MySQL's grammar allows an alias here because user-defined functions accept one.
                    self._alias()
                    self._defer_error(mysql_error(ErrorCode.WRONG_PARAMETERS_TO_NATIVE_FCT, token.text))
                if not self._match(T.COMMA):
                    break
            if function is not None and not function.least <= len(found) <= function.most:
                if not function.is_counted:
                    self._fail()
                self._defer_error(mysql_error(ErrorCode.WRONG_PARAMCOUNT_TO_NATIVE_FCT, token.text))
            return found

        def _count_arguments(self) -> _Node:
            """Parse the arguments of COUNT."""
            if self._match(T.STAR):
                return _build_call("COUNT", [exp.Star()])
            if self._match(T.DISTINCT):
                return _build_call("COUNT", [exp.Distinct(expressions=self._operations())])
            self._match(T.ALL)
            return _build_call("COUNT", [self._operation()])

        def _date_add_arguments(self) -> _Node:
            """Parse the arguments of DATE_ADD, DATE_SUB, ADDDATE or SUBDATE.

            ADDDATE and SUBDATE also accept a number of days instead of an interval.
            """
            name, this = self._tokens[self._index - 2].text, self._operation()
            self._expect(T.COMMA)
            has_unit = self._curr.token_type is T.INTERVAL
            if not has_unit and name.upper() in ("DATE_ADD", "DATE_SUB"):
                self._fail()
            return _build_call(name, [this, self._interval() if has_unit else self._operation()])

        def _with_unit(self) -> _Node:
            """Parse the arguments of TIMESTAMPADD or TIMESTAMPDIFF, the first of which is a unit."""
            token, unit = self._tokens[self._index - 2], self._unit()
            self._expect(T.COMMA)
            first = self._operation()
            self._expect(T.COMMA)
            return _build_call(token.text, [unit, first, self._operation()])

        def _get_format(self) -> _Node:
            kind = self._unit(_COLUMN)
            self._expect(T.COMMA)
            return _build_call("GET_FORMAT", [kind, self._operation()])

        def _extract(self) -> _Node:
            unit = self._unit()
            self._expect(T.FROM)
            return exp.Extract(this=unit, expression=self._operation())

        def _position(self) -> _Node:
            sought = self._operation(_BIT_OR)
            self._expect(T.IN)
            return _build_call("LOCATE", [sought, self._operation()])

        def _substring(self) -> _Node:
            name, arguments = self._tokens[self._index - 2].text, [self._operation()]
            mark = T.FOR if self._curr.token_type is T.FROM else T.COMMA
            if not self._match(T.FROM):
                self._expect(T.COMMA)
            arguments.append(self._operation())
            if self._match(mark):
                arguments.append(self._operation())
            return _build_call(name, arguments)

        def _trim(self) -> _Node:
            """Parse the arguments of TRIM.

            LEADING and TRAILING become calls of LTRIM and RTRIM, with the string to remove as an optional
            second argument.
            """
            sides = {"BOTH": "TRIM", "LEADING": "LTRIM", "TRAILING": "RTRIM"}
            name = sides[self._expect_word(*sides)] if self._at_word(*sides) else ""
            removed = [] if name and self._curr.token_type is T.FROM else [self._operation()]
            if not name and self._curr.token_type is not T.FROM:
                return _build_call("TRIM", removed)
            self._expect(T.FROM)
            return _build_call(name or "TRIM", [self._operation(), *removed])

        def _group_concat(self) -> _Node:
            distinct, listed = self._match(T.DISTINCT), self._operations()
            this = listed[0] if len(listed) == 1 else exp.Concat(expressions=listed)
            this = exp.Distinct(expressions=[this]) if distinct else this
            if self._curr.token_type is T.ORDER_BY:
                this = self._order(this)
            separator = self._text() if self._match(T.SEPARATOR) else None
            return exp.GroupConcat(this=this, separator=separator)

        def _percentile(self) -> _Node:
            """Parse ``fraction) WITHIN GROUP (ORDER BY value``, the standard form, which MySQL lacks."""
            fraction = self._operation()
            self._expect(T.R_PAREN)
            self._expect_word("WITHIN")
            self._expect_word("GROUP")
            self._expect(T.L_PAREN)
            self._expect_word("ORDER")
            self._expect_word("BY")
            key = self._ordered()
            return _build_call("PERCENTILE_CONT", [key.this, fraction, exp.Boolean(this=key.args["desc"])])

        def _cast(self) -> _Node:
            this = self._operation()
            if self._accept_word("AT", "TIME"):
                raise unsupported("AT TIME ZONE (use CONVERT_TZ)")
            self._expect(T.ALIAS)
            return exp.Cast(this=this, to=self._type(_CAST))

        def _convert(self) -> _Node:
            this = self._operation()
            if self._match(T.USING):
                return self._in_character_set(this)
            self._expect(T.COMMA)
            return exp.Cast(this=this, to=self._type(_CAST))

        def _in_character_set(self, this: _Node) -> _Node:
            kind = exp.var(self._character_set())
            to = exp.DataType(this=exp.DType.CHARACTER_SET, kind=kind, nested=False)
            return exp.Cast(this=this, to=to)

        def _character_set(self) -> str:
            if not self._match(T.STRING) and not self._match(T.BINARY):
                return self._identifier().name
            return self._prev.text

        def _characters(self) -> _Node:
            """Parse the arguments of CHAR, including an optional ``USING charset``."""
            this = _build_call("CHAR", self._operations())
            return self._in_character_set(this) if self._match(T.USING) else this

        def _match_against(self) -> NoReturn:
            raise unsupported("MATCH ... AGAINST (use LIKE or REGEXP)")

        def _type(self, types: dict[str, Any]) -> _Node:
            word = self._curr.text.upper()
            kind = None if self._curr.token_type in (T.STRING, T.IDENTIFIER) else types.get(word)
            if kind is None:
                self._fail()
            self._advance()
            if word in ("SIGNED", "UNSIGNED"):
                _ = self._accept_word("INTEGER") or self._accept_word("INT")
            if word == "DOUBLE":
                self._accept_word("PRECISION")
            to = _data_type(kind)
            if self._curr.token_type is T.L_PAREN:
                is_enum = word == "ENUM"
                sizes = self._list_in_parentheses(self._text if is_enum else self._number)
                to.set("expressions", sizes if is_enum else [exp.DataTypeParam(this=size) for size in sizes])
            if types is _COLUMN and self._accept_word("UNSIGNED"):
                to.set("this", exp.DType[f"U{kind.name}"])
            if self._accept_word("CHARACTER", "SET") or self._accept_word("CHARSET"):
                character_set = exp.var(self._character_set())
                if types is _CAST:
                    to.set("this", exp.DType.CHARACTER_SET)
                    to.set("kind", character_set)
            if types is _COLUMN and self._match(T.COLLATE):
                self._character_set()
            return to

        # --- JSON

        def _json_value(self) -> _Node:
            this = self._operation()
            self._expect(T.COMMA)
            found = exp.JSONValue(this=this, path=self._text())
            if self._accept_word("RETURNING"):
                found.set("returning", self._type(_CAST))
            self._error_clauses(found, self._operand)
            return found

        def _json_table(self) -> _Node:
            this = self._operation()
            self._expect(T.COMMA)
            path = self._text()
            return exp.JSONTable(this=this, path=path, schema=self._json_columns())

        def _json_columns(self) -> _Node:
            self._expect_word("COLUMNS")
            return exp.JSONSchema(expressions=self._list_in_parentheses(self._json_column))

        def _json_column(self) -> _Node:
            """Parse one JSON_TABLE column or NESTED PATH clause.

            The node arguments ``exists``, ``empty`` and ``error`` are z4's additions to sqlglot's node.
            """
            if self._accept_word("NESTED"):
                self._expect_word("PATH")
                path = self._text()
                return exp.JSONColumnDef(path=path, nested_schema=self._json_columns())
            name = self._identifier()
            if self._match(T.FOR):
                self._expect_word("ORDINALITY")
                return exp.JSONColumnDef(this=name, ordinality=True)
            column = exp.JSONColumnDef(this=name, kind=self._type(_COLUMN))
            if self._match(T.EXISTS):
                column.set("exists", True)
            self._expect_word("PATH")
            column.set("path", self._text())
            self._error_clauses(column, self._default_text)
            return column

        def _error_clauses(self, node: _Node, default: Callable[[], _Node]) -> None:
            """Parse ON EMPTY and ON ERROR clauses into the ``empty`` and ``error`` arguments of ``node``.

            Each action is NULL, ERROR, or DEFAULT followed by a value that ``default`` parses.
            """
            while self._at_word("NULL", "ERROR", "DEFAULT"):
                action = self._expect_word("NULL", "ERROR", "DEFAULT")
                handling = default() if action == "DEFAULT" else exp.var(action)
                self._expect(T.ON)
                event = self._expect_word("EMPTY", "ERROR").lower()
                if event in node.args:
                    self._fail(self._prev)
                node.set(event, handling)

        def _default_text(self) -> _Node:
            if self._curr.token_type is not T.STRING:
                feature = "non-string DEFAULT value for a column in a JSON_TABLE expression"
                self._defer_error(unsupported(feature, by="MySQL"))
                return self._operand()
            return self._text()

        # --- windows

        def _over_clause(self, this: _Node, name: str) -> _Node:
            """Parse the required OVER clause after the call ``this`` and return the window node."""
            if name == "NTH_VALUE" and self._match(T.FROM):
                self._expect_word("FIRST")
            if self._accept_word("RESPECT"):
                self._expect_word("NULLS")
            self._expect(T.OVER)
            if self._curr.token_type is not T.L_PAREN:
                return exp.Window(this=this, alias=self._identifier(), over="OVER")
            return self._window(this, over="OVER")

        def _named_window(self) -> _Node:
            name = self._identifier()
            self._expect(T.ALIAS)
            return self._window(name)

        def _window(self, this: _Node, over: str | None = None) -> _Node:
            self._expect(T.L_PAREN)
            window = exp.Window(this=this, over=over)
            if self._curr.token_type in _NAMES:
                window.set("alias", self._identifier())
            if self._match(T.PARTITION):
                self._expect_word("BY")
                window.set("partition_by", self._operations())
            if self._curr.token_type is T.ORDER_BY:
                window.set("order", self._order())
            if self._curr.token_type in (T.ROWS, T.RANGE):
                window.set("spec", self._frame())
            self._expect(T.R_PAREN)
            return window

        def _frame(self) -> _Node:
            frame = exp.WindowSpec(kind=self._expect_word("ROWS", "RANGE"))
            ends = ("start", "end") if self._match(T.BETWEEN) else ("start",)
            for end in ends:
                if end == "end":
                    self._expect(T.AND)
                if self._accept_word("CURRENT"):
                    self._expect(T.ROW)
                    frame.set(end, "CURRENT ROW")
                    continue
                if self._accept_word("UNBOUNDED"):
                    frame.set(end, "UNBOUNDED")
                elif self._curr.token_type is T.INTERVAL:
                    frame.set(end, self._interval())
                else:
                    frame.set(end, exp.Placeholder() if self._match(T.PLACEHOLDER) else self._number())
                frame.set(f"{end}_side", self._expect_word("PRECEDING", "FOLLOWING"))
            return frame

        def _no_parentheses(self) -> _Node:
            """Parse a call of a function whose parentheses are optional, such as CURRENT_TIMESTAMP."""
            if self._next.token_type is T.L_PAREN:
                return self._call()
            self._advance()
            return _build_call(self._prev.text, [])

        def _reserved_call(self) -> _Node:
            if self._next.token_type is not T.L_PAREN:
                self._fail(self._next if self._next else None)
            return self._call()

        _OPERANDS: ClassVar[dict[T, _Rule]] = {
            **dict.fromkeys(_NAMES, _name),
            **dict.fromkeys((T.DASH, T.PLUS, T.TILDE, T.EXCLAMATION, T.BINARY), _prefixed),
            **dict.fromkeys(
                (T.NUMBER, T.HEX_STRING, T.BIT_STRING, T.NULL, T.TRUE, T.FALSE, T.PLACEHOLDER), _constant
            ),
            T.EXISTS: _quantified_subquery,
            **dict.fromkeys(
                (T.CURRENT_DATE, T.CURRENT_TIME, T.CURRENT_TIMESTAMP, T.CURRENT_USER, T.LOCALTIME,
                 T.LOCALTIMESTAMP, T.UTC_DATE, T.UTC_TIME, T.UTC_TIMESTAMP),
                _no_parentheses,
            ),
            **dict.fromkeys((T.FUNCTION, T.LEFT, T.RIGHT, T.MOD, T.VALUES, T.ROW, T.DEFAULT), _reserved_call),
            T.STRING: _string,
            T.NATIONAL_STRING: _string,
            T.INTRODUCER: _introduced_literal,
            T.L_PAREN: _parentheses,
            T.PARAMETER: _assignable,
            T.SESSION_PARAMETER: _system_variable,
            T.INTERVAL: _interval_of_sum,
            T.CASE: _case,
        }  # fmt: skip
        """The parsing rule for each token type that can start an operand."""

        _CALLS: ClassVar[dict[str, _Rule]] = {
            "ADDDATE": _date_add_arguments,
            "CAST": _cast,
            "CHAR": _characters,
            "CONVERT": _convert,
            "COUNT": _count_arguments,
            "DATE_ADD": _date_add_arguments,
            "DATE_SUB": _date_add_arguments,
            "EXTRACT": _extract,
            "GET_FORMAT": _get_format,
            "GROUP_CONCAT": _group_concat,
            "JSON_VALUE": _json_value,
            "MATCH": _match_against,
            "MID": _substring,
            "PERCENTILE_CONT": _percentile,
            "POSITION": _position,
            "SUBDATE": _date_add_arguments,
            "SUBSTR": _substring,
            "SUBSTRING": _substring,
            "TIMESTAMPADD": _with_unit,
            "TIMESTAMPDIFF": _with_unit,
            "TRIM": _trim,
        }
        """The parsing rules for functions with special argument syntax, keyed by function name.

        Each rule parses the arguments but does not consume the closing parenthesis.
        """


_DIALECT: Final = MySQL()


def parse(text: str, modes: Set[str] = NO_MODES) -> exp.Expression:
    """Tokenize and parse the query in ``text`` and return its syntax tree.

    Args:
        text: The SQL text of one query.
        modes: The active `sql_mode` values.

    Raises:
        SqlError: If `read_statement` or `parse_query` rejects the query.
    """
    return parse_query(read_statement(text, modes))


def parse_query(statement: Statement) -> exp.Expression:
    """Parse a tokenized query and return its syntax tree.

    Hints, locking clauses and other modifiers that do not affect the rows are omitted from the tree.

    Raises:
        SqlSyntaxError: If the query has a syntax error (1064).
        ReadOnly: If the statement writes data (1290).
        Unsupported: If the query uses a feature that is not supported (1235).
        SqlError: If the query has too many columns (1117), tables (1116) or list items (3170), or is nested
            too deeply (1436).
    """
    try:
        (query,) = _DIALECT.parser().parse(statement.tokens, statement.text)
    except RecursionError:
        raise nesting_error() from None
    assert isinstance(query, exp.Expression)
    if len(statement.tokens) > MAX_DEPTH:
        _check_depth(query)
    return query


def _check_depth(query: exp.Expression) -> None:
    level: list[exp.Expr] = [query]
    for _ in range(MAX_DEPTH):
        level = [child for node in level for child in node.iter_expressions()]
        if not level:
            return
    raise nesting_error()


def constant_bytes(node: exp.Expression) -> bytes:
    """Return the bytes of a hexadecimal or bit literal."""
    digits = str(node.this)
    if isinstance(node, exp.BitString):
        return int(digits or "0", 2).to_bytes((len(digits) + 7) // 8)
    return bytes.fromhex(digits.rjust(len(digits) + len(digits) % 2, "0"))


def nesting_error() -> SqlError:
    """Return error 1436, for a statement that is nested too deeply."""
    return SqlError(
        "Thread stack overrun: the statement is nested too deeply", code=ErrorCode.STACK_OVERRUN_NEED_MORE
    )


def _too_long(most: int) -> SqlError:
    return SqlError(
        f"The list exceeds the limit of {most} items; shorten it", code=ErrorCode.CAPACITY_EXCEEDED
    )


def _data_type(kind: exp.DType) -> exp.DataType:
    return exp.DataType(this=kind, nested=False)


def _is_nameless(table: _Node) -> bool:
    return isinstance(table, exp.Subquery) and not table.alias


def _add_joins(table: _Node, joins: list[exp.Join]) -> None:
    if joins:
        table.set("joins", [*(table.args.get("joins") or ()), *joins])
