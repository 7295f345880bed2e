"""MySQL's query grammar, implemented as a sqlglot dialect that rejects any syntax that MySQL rejects.

The rules follow MySQL's own grammar (sql_yacc.yy), and a syntax error is reported at the first token that
cannot continue the statement. The node classes come from sqlglot. Function calls become generic call nodes
that hold the function's name, instead of sqlglot's function-specific nodes.

Most methods of the parser are rules of a recursive descent. A rule starts at the first token of its
construct, unless its docstring says otherwise. It often skips that token with ``_advance()``, because its
caller has already checked it. Rules never backtrack.

These members of sqlglot's parser read the tokens:

- ``_prev``, ``_curr`` and ``_next`` are the last consumed token and the two after it. Beyond the end of the
  statement, they are a sentinel token that is false.
- ``_advance(n)`` consumes ``n`` tokens, or one by default.
- ``_match(type)`` and ``_match_set(types)`` consume the current token if its type fits, and return whether
  they did.

Each level of nesting costs several Python stack frames, and a query at `MAX_NESTING` must fit in the stack. A
rule that can recurse therefore calls the next rule directly, even where a helper would shorten it.

MySQL manual: SELECT Statement; Expressions; Operator Precedence; Functions and Operators.
"""

import re
from collections.abc import Callable, Container, Set
from functools import partial
from typing import Any, ClassVar, Final, NoReturn

from sqlglot import exp
from sqlglot.dialects import mysql
from sqlglot.parsers.mysql import MySQLParser
from sqlglot.tokenizer_core import Token
from sqlglot.tokenizer_core import TokenType as T

from z4sql.mysql.errors import InvalidTemporal, ReadOnly, SqlError, UnknownFunction, mysql_error, unsupported
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.parser.nodes import HAS_PLUS_SIGN, HEADERS, LITERAL_START, MAX_CACHED_CHARACTERS, SOURCE_SPAN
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
_MAX_LIMIT_VALUE: Final = 2**64 - 1

INTO: Final = "into"
"""Key in a query's ``meta`` for the lowercase names of the variables that ``INTO @a, @b`` assigns."""


def _words(listed: str) -> frozenset[str]:
    return frozenset(listed.split())


_Node = exp.Expression
_Rule = Callable[[Any], _Node]

# --- operators, from lowest to highest precedence

_OR: Final = 1
_XOR: Final = 2
_AND: Final = 3
_NOT: Final = 4
_COMPARISON: Final = 5
_PREDICATE: Final = 6
_BIT_OR: Final = 7
_BIT_AND: Final = 8
_SHIFT: Final = 9
_SUM: Final = 10
_PRODUCT: Final = 11
_POWER: Final = 12
_CONCAT: Final = 13

_BINARY_OPERATORS: Final[dict[T, tuple[int, type[_Node]]]] = {
    T.OR: (_OR, exp.Or),
    T.DPIPE: (_OR, exp.Or),  # ||
    T.XOR: (_XOR, exp.Xor),
    T.AND: (_AND, exp.And),
    T.DAMP: (_AND, exp.And),  # &&
    T.EQ: (_COMPARISON, exp.EQ),
    T.NEQ: (_COMPARISON, exp.NEQ),
    T.LT: (_COMPARISON, exp.LT),
    T.LTE: (_COMPARISON, exp.LTE),
    T.GT: (_COMPARISON, exp.GT),
    T.GTE: (_COMPARISON, exp.GTE),
    T.NULLSAFE_EQ: (_COMPARISON, exp.NullSafeEQ),
    T.PIPE: (_BIT_OR, exp.BitwiseOr),
    T.AMP: (_BIT_AND, exp.BitwiseAnd),
    T.LT_AT: (_SHIFT, exp.BitwiseLeftShift),  # <<
    T.AT_GT: (_SHIFT, exp.BitwiseRightShift),  # >>
    T.PLUS: (_SUM, exp.Add),
    T.DASH: (_SUM, exp.Sub),
    T.STAR: (_PRODUCT, exp.Mul),
    T.SLASH: (_PRODUCT, exp.Div),
    T.PERCENT: (_PRODUCT, exp.Mod),
    T.MOD: (_PRODUCT, exp.Mod),
    T.DIV: (_PRODUCT, exp.IntDiv),
    T.CARET: (_POWER, exp.BitwiseXor),
    CONCAT: (_CONCAT, exp.DPipe),  # || with PIPES_AS_CONCAT
}
"""The precedence and the node class of each operator that stands between two expressions."""

_POSTFIX_OPERATORS: Final = {
    T.IS: _COMPARISON,
    T.NOT: _PREDICATE,  # as in NOT IN and NOT LIKE
    T.IN: _PREDICATE,
    T.BETWEEN: _PREDICATE,
    T.LIKE: _PREDICATE,
    T.RLIKE: _PREDICATE,
    T.MEMBER_OF: _PREDICATE,
    T.SOUNDS_LIKE: _PREDICATE,
}
"""The precedence of each operator that follows an expression and has its own syntax for the rest."""

# --- words

_NAMES: Final = frozenset(
    {T.VAR, T.IDENTIFIER, T.ANY, T.END, T.ESCAPE, T.MEMBER_OF, T.OFFSET, T.SOME, T.SOUNDS_LIKE, T.UNKNOWN}
)
"""Token types that can be an identifier. They include the keywords that MySQL does not reserve."""
_ALIASES: Final = _NAMES | {T.STRING}
_CODECS: Final = {
    "_utf8mb4": "utf-8",
    "_utf8mb3": "utf-8",
    "_utf8": "utf-8",
    "_ascii": "ascii",
    "_latin1": "ascii",
}
"""The Python codec for each supported introducer. Only the ASCII part of latin1 is supported."""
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
_SET_OPERATIONS: Final = {T.UNION: exp.Union, T.EXCEPT: exp.Except, T.INTERSECT: exp.Intersect}
_AFTER_QUERY: Final = frozenset({*_SET_OPERATIONS, T.ORDER_BY, T.LIMIT})
"""Token types that continue a query after a parenthesized operand, as in ``(SELECT 1) UNION SELECT 2``."""
_JOINS: Final = frozenset({T.JOIN, T.INNER, T.CROSS, T.LEFT, T.RIGHT, T.NATURAL, T.STRAIGHT_JOIN})
"""Token types that start a JOIN clause."""

_TEMPORAL: Final = {"DATE": exp.DType.DATE, "TIME": exp.DType.TIME, "TIMESTAMP": exp.DType.TIMESTAMPTZ}
_TEMPORAL_DISPLAY_NAMES: Final = {"DATE": "DATE", "TIME": "TIME", "TIMESTAMP": "DATETIME"}
_CAST_TYPES: Final = {
    "BINARY": exp.DType.BINARY,
    "CHAR": exp.DType.CHAR,
    "CHARACTER": exp.DType.CHAR,
    "NCHAR": exp.DType.NCHAR,
    "SIGNED": exp.DType.BIGINT,
    "UNSIGNED": exp.DType.UBIGINT,
    "DATE": exp.DType.DATE,
    "YEAR": exp.DType.YEAR,
    "TIME": exp.DType.TIME,
    "DATETIME": exp.DType.DATETIME,
    "DECIMAL": exp.DType.DECIMAL,
    "DEC": exp.DType.DECIMAL,
    "JSON": exp.DType.JSON,
    "REAL": exp.DType.DOUBLE,
    "DOUBLE": exp.DType.DOUBLE,
    "FLOAT": exp.DType.FLOAT,
    "POINT": exp.DType.POINT,
    "LINESTRING": exp.DType.LINESTRING,
    "POLYGON": exp.DType.POLYGON,
}
_COLUMN_TYPES: Final = _CAST_TYPES | {
    word: exp.DType[mysql.MySQL.tokenizer_class.KEYWORDS[word].name]
    for word in _words(
        """
        BIGINT BIT BLOB BOOL BOOLEAN ENUM INT INTEGER LONGBLOB LONGTEXT MEDIUMINT MEDIUMTEXT NUMERIC SMALLINT
        TEXT TIMESTAMP TINYINT TINYTEXT VARBINARY VARCHAR
        """
    )
}
"""Type names allowed for JSON_TABLE columns, which include all types allowed in CAST."""

_DISTINCT_FUNCTIONS: Final = _words("AVG COUNT MAX MIN SUM")
_PRECISION_FUNCTIONS: Final = _words(
    """
    CURRENT_TIME CURRENT_TIMESTAMP CURTIME LOCALTIME LOCALTIMESTAMP NOW SYSDATE UTC_TIME UTC_TIMESTAMP
    """
)
"""The functions that take a fractional seconds precision as their argument, as in NOW(3).

The grammar does not allow an arbitrary expression for this argument.
"""
_TRIM_FUNCTIONS: Final = {"BOTH": "TRIM", "LEADING": "LTRIM", "TRAILING": "RTRIM"}
_VERSION_COMMENT_DELIMITERS: Final = re.compile(r"/\*!(?:\d{5,6})?|\*/")


def _build_call(name: str, arguments: list[_Node]) -> _Node:
    """Build a generic function call node, which is an aggregate node if `SIGNATURES` lists it as one."""
    signature = SIGNATURES.get(name.upper())
    if signature is not None and signature.kind == "aggregate":
        return exp.AnonymousAggFunc(this=name, expressions=arguments)
    return exp.Anonymous(this=name, expressions=arguments)


class MySQL(mysql.MySQL):
    """The strict MySQL dialect. It replaces sqlglot's built-in ``mysql`` dialect, even in lookups by name."""

    def tokenize(self, sql: str, dialect: Any = None) -> list[Token]:
        return read_statement(sql).tokens

    class Parser(MySQLParser):
        def reset(self) -> None:
            super().reset()
            self._depth = 0
            self._into_variables: tuple[str, ...] = ()
            self._deferred_error: SqlError | None = None

        # --- tokens

        def _fail(self, token: Token | None = None) -> NoReturn:
            """Raise a syntax error (1064) at ``token``, or at the current token by default."""
            token = token or self._curr
            raise syntax_error(self.sql, token.start if token else len(self.sql))

        def _defer_error(self, error: SqlError) -> None:
            """Defer ``error`` until the whole statement is parsed, so that syntax errors take precedence.

            Only the first deferred error is raised.
            """
            if self._deferred_error is None:
                self._deferred_error = error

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
            """Return whether the current token is one of ``words``, in any case and without quotes."""
            kind = self._curr.token_type
            return kind is not T.STRING and kind is not T.IDENTIFIER and self._curr.text.upper() in words

        def _accept_word(self, *words: str) -> bool:
            """Consume the sequence ``words`` if it comes next, and return whether it did.

            If the first two words match but a later one does not, raise a syntax error.
            """
            if not self._at_word(words[0]):
                return False
            if len(words) > 1 and self._next.text.upper() != words[1]:
                return False

            self._advance()
            for word in words[1:]:
                self._expect_word(word)
            return True

        def _comma_list(self, rule: Callable[[], _Node], max_items: int = MAX_LIST_ITEMS) -> list[_Node]:
            """Parse a comma-separated list of one or more items, using ``rule`` for each item.

            Raises:
                SqlError: If the list has more than ``max_items`` items (3170).
            """
            items = [rule()]
            while self._match(T.COMMA):
                items.append(rule())

            if len(items) > max_items:
                raise _too_long(max_items)
            return items

        def _expressions(self) -> list[_Node]:
            return self._comma_list(self._expression)

        def _parenthesized[Read](self, rule: Callable[[], Read]) -> Read:
            """Parse ``rule`` enclosed in parentheses and return its result."""
            self._enter_nesting()
            self._expect(T.L_PAREN)
            result = rule()
            self._expect(T.R_PAREN)
            self._depth -= 1
            return result

        def _list_in_parentheses(self, rule: Callable[[], _Node]) -> list[_Node]:
            return self._parenthesized(partial(self._comma_list, rule))

        def _column_names(self) -> list[_Node]:
            """Parse an optional parenthesized list of column names."""
            if self._curr.token_type is not T.L_PAREN:
                return []
            return self._list_in_parentheses(self._identifier)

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
            """Increase the nesting depth by one, and raise error 1436 if it exceeds `MAX_NESTING`.

            The caller decreases ``_depth`` again, except after an error, which ends the parse.
            """
            self._depth += 1
            if self._depth > MAX_NESTING:
                raise nesting_error()

        # --- queries

        def _parse_statement(self) -> _Node:
            """Parse the whole statement. This is the entry point that sqlglot calls."""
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

            if self._into_variables:
                query.meta[INTO] = self._into_variables
            return query

        def _at_query(self) -> bool:
            """Return whether a query without enclosing parentheses starts at the current token."""
            kind = self._curr.token_type
            if kind is T.VALUES:
                # Without ROW, this is a call of the function VALUES().
                return self._next.token_type is T.ROW
            return kind is T.SELECT or kind is T.WITH or kind is T.TABLE

        def _query(self, first: _Node | None = None) -> _Node:
            """Parse a complete query, including WITH, set operations, ORDER BY and LIMIT.

            ``first`` is the query's first operand, if the caller has already parsed it.
            """
            self._enter_nesting()

            with_ = None
            if first is None:
                if self._curr.token_type is T.WITH:
                    with_ = self._with()
                    if self._at_word("DELETE", "UPDATE"):
                        raise ReadOnly()
                first = self._query_operand()
            query = self._set_operations(first, T.UNION, T.EXCEPT)

            if self._curr.token_type in (T.ORDER_BY, T.LIMIT):
                # `(SELECT a FROM t) LIMIT 1` means `SELECT a FROM t LIMIT 1`. The parentheses matter only if
                # the query inside them has its own ORDER BY or LIMIT.
                while isinstance(query, exp.Subquery) and not _has_order_or_limit(query.this):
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

        def _set_operations(self, left: _Node, *kinds: T) -> _Node:
            """Parse the set operations of the given ``kinds`` that follow the operand ``left``.

            INTERSECT has higher precedence than UNION and EXCEPT, so each operand of those two first takes
            the INTERSECT operations that follow it.
            """
            is_union_level = T.INTERSECT not in kinds
            if is_union_level:
                left = self._set_operations(left, T.INTERSECT)

            while self._curr.token_type in kinds:
                # Only the last SELECT of the statement may have an INTO clause.
                if self._into_variables and self._depth == 1:
                    raise mysql_error(ErrorCode.MISPLACED_INTO)

                operation = _SET_OPERATIONS[self._curr.token_type]
                self._advance()
                distinct = not self._match(T.ALL)
                if distinct:
                    self._match(T.DISTINCT)

                right = self._query_operand()
                if is_union_level and self._curr.token_type is T.INTERSECT:
                    right = exp.Subquery(this=self._set_operations(right, T.INTERSECT))
                left = operation(this=left, distinct=distinct, expression=right)
            return left

        def _query_operand(self) -> _Node:
            """Parse one operand of a set operation: SELECT, TABLE, VALUES or a parenthesized query."""
            match self._curr.token_type:
                case T.SELECT:
                    return self._select()
                case T.TABLE:
                    # `TABLE t` means `SELECT * FROM t`.
                    start = self._index
                    self._advance()
                    table = self._table_name()
                    query = exp.Select(expressions=[exp.Star()], from_=exp.From(this=table))
                    query.meta[SOURCE_SPAN] = self._source_span(start)
                    return query
                case T.VALUES if self._next.token_type is T.ROW:
                    return self._rows()
                case _:
                    return exp.Subquery(this=self._parenthesized(self._query))

        def _select(self) -> _Node:
            """Parse a SELECT up to its WINDOW clause. ORDER BY and LIMIT belong to `_query`."""
            self._advance()
            is_distinct = self._select_modifiers()

            # Only the first item may be an unqualified `*`.
            items: list[tuple[_Node, str]] = []
            if self._match(T.STAR):
                items.append((exp.Star(), ""))
            else:
                items.append(self._select_item())
            while self._match(T.COMMA):
                items.append(self._select_item())
            if len(items) > MAX_COLUMNS:
                raise mysql_error(ErrorCode.TOO_MANY_FIELDS)

            query = exp.Select(expressions=[column for column, _ in items])
            headers = [header for _, header in items]
            if any(headers):
                query.meta[HEADERS] = headers
            if is_distinct:
                query.set("distinct", exp.Distinct())
            if self._curr.token_type is T.INTO:
                self._into()

            if self._match(T.FROM) and not self._accept_word("DUAL"):
                # sqlglot stores the outermost joins in the SELECT, and only nested joins in a table.
                table = self._joined(self._table())
                joins = table.args.pop("joins", None)
                query.set("from_", exp.From(this=table))
                query.set("joins", joins)

            if self._match(T.WHERE):
                start = self._index
                query.set("where", exp.Where(this=self._expression()))
                query.meta[SOURCE_SPAN] = self._source_span(start)
            else:
                insertion_offset = self._prev.end + 1
                query.meta[SOURCE_SPAN] = (insertion_offset, insertion_offset)

            if self._match(T.GROUP_BY):
                query.set("group", self._group())
            if self._match(T.HAVING):
                query.set("having", exp.Having(this=self._expression()))
            if self._match(T.WINDOW):
                query.set("windows", self._comma_list(self._named_window))
            return query

        def _select_modifiers(self) -> bool:
            """Parse the modifiers after SELECT, in any order, and return whether DISTINCT is among them."""
            kinds = set()
            while self._curr.token_type in (T.ALL, T.DISTINCT) or self._at_word(*_MODIFIERS):
                kinds.add(self._curr.token_type)
                self._advance()

            if T.ALL in kinds and T.DISTINCT in kinds:
                raise mysql_error(ErrorCode.WRONG_USAGE)
            return T.DISTINCT in kinds

        def _select_item(self) -> tuple[_Node, str]:
            """Parse one item of a select list, and return it with its generated column name.

            The name is empty if the item has an alias or is a column reference.
            """
            star = self._qualified_star()
            if star is not None:
                return star, ""

            start = self._index
            column = self._expression()
            end = self._index

            if self._accept_alias():
                return exp.Alias(this=column, alias=self._alias()), ""
            if isinstance(column, exp.Column):
                return column, ""
            return column, self._header(start, end)

        def _header(self, start: int, end: int) -> str:
            """Return the result column name for an unnamed expression made of tokens ``start:end``.

            The name is the expression's source text, with the exceptions that MySQL makes for literals.
            """
            tokens = self._tokens[start:end]

            # Parentheses around one or two tokens are omitted: `(1)` is named `1`. A subquery keeps them.
            while (
                tokens[0].token_type is T.L_PAREN
                and tokens[1].token_type is not T.SELECT
                and tokens[-1].token_type is T.R_PAREN
                and len(tokens) < 5
            ):
                tokens = tokens[1:-1]

            # A string is named by its value, and adjacent strings by the first: `_utf8mb4'a' 'b'` is `a`.
            has_prefix = tokens[0].token_type in (T.PLUS, T.INTRODUCER)
            unprefixed = tokens[1:] if has_prefix else tokens
            if all(token.token_type in (T.STRING, T.NATIONAL_STRING) for token in unprefixed):
                return str(unprefixed[0].text).lstrip(" ")

            # `+1` is named `1`.
            if len(tokens) == 2 and tokens[0].token_type is T.PLUS:
                tokens = unprefixed

            text = str(self.sql[tokens[0].start : tokens[-1].end + 1])
            if "/*!" in text:
                return _VERSION_COMMENT_DELIMITERS.sub("", text).rstrip()
            return text

        def _accept_alias(self) -> bool:
            """Consume an optional AS and return whether an alias follows."""
            return self._match(T.ALIAS) or self._curr.token_type in _ALIASES

        def _alias(self) -> exp.Identifier:
            if self._match(T.STRING):
                return exp.Identifier(this=self._prev.text, quoted=True)
            return self._identifier()

        def _qualified_star(self) -> _Node | None:
            """Parse ``table.*`` or ``database.table.*``, or return None if neither comes next."""
            after_name = self._tokens[self._index + 1 : self._index + 5]
            match [token.token_type for token in after_name]:
                case [T.DOT, T.STAR, *_]:
                    database = None
                case [T.DOT, _, T.DOT, T.STAR]:
                    database = self._identifier()
                    self._expect(T.DOT)
                case _:
                    return None

            table = self._identifier()
            self._expect(T.DOT)
            self._expect(T.STAR)
            return exp.Column(this=exp.Star(), table=table, db=database)

        def _rows(self) -> _Node:
            """Parse ``VALUES ROW(1, 2), ROW(3, 4)`` into a UNION ALL of SELECTs.

            MySQL manual: VALUES Statement.
            """
            self._advance()
            rows = self._comma_list(self._row, MAX_DEPTH)  # Each row adds a level to the tree.
            first, *others = [row.expressions for row in rows]

            # The first SELECT of a union names its columns.
            columns = [exp.alias_(cell, f"column_{index}", quoted=True) for index, cell in enumerate(first)]
            query: _Node = exp.Select(expressions=columns)
            for row_number, cells in enumerate(others, start=2):
                if len(cells) != len(first):
                    raise mysql_error(ErrorCode.WRONG_VALUE_COUNT_ON_ROW, row_number)
                query = exp.Union(this=query, expression=exp.Select(expressions=cells), distinct=False)
            return query

        def _row(self) -> _Node:
            """Parse one ``ROW(1, 2)`` of a VALUES statement."""
            self._expect(T.ROW)
            if self._curr.token_type is T.L_PAREN and self._next.token_type is T.R_PAREN:
                raise mysql_error(ErrorCode.TABLE_VALUE_CONSTRUCTOR_MUST_HAVE_COLUMNS)
            return exp.Tuple(expressions=self._parenthesized(self._expressions))

        def _with(self) -> _Node:
            """Parse ``WITH [RECURSIVE]`` and its common table expressions."""
            self._advance()
            is_recursive = self._match(T.RECURSIVE)
            tables = self._comma_list(self._common_table)
            return exp.With(expressions=tables, recursive=is_recursive or None)

        def _common_table(self) -> _Node:
            """Parse ``name [(columns)] AS (query)``."""
            name = self._identifier()
            alias = exp.TableAlias(this=name, columns=self._column_names())
            self._expect(T.ALIAS)
            return exp.CTE(this=self._parenthesized(self._query), alias=alias)

        def _group(self) -> _Node:
            """Parse ``BY a, b [WITH ROLLUP]`` or ``BY ROLLUP (a, b)``, after GROUP."""
            self._expect_word("BY")
            if self._at_word("ROLLUP") and self._next.token_type is T.L_PAREN:
                self._advance()
                keys = self._parenthesized(self._expressions)
                return exp.Group(expressions=keys, rollup=[exp.Rollup()])

            group = exp.Group(expressions=self._expressions())
            if self._match(T.WITH):
                self._expect_word("ROLLUP")
                group.set("rollup", [exp.Rollup()])
            return group

        def _order(self, this: _Node | None = None) -> _Node:
            """Parse an ORDER BY clause. Within GROUP_CONCAT, ``this`` is the value that it orders."""
            self._advance()
            self._expect_word("BY")
            return exp.Order(this=this, expressions=self._comma_list(self._sort_key))

        def _sort_key(self) -> _Node:
            """Parse ``expression [ASC | DESC]``."""
            key = self._expression()

            descending = None
            if self._match(T.DESC):
                descending = True
            elif self._match(T.ASC):
                descending = False

            # MySQL sorts NULL below every other value.
            return exp.Ordered(this=key, desc=descending, nulls_first=not descending)

        def _limit(self, query: _Node) -> None:
            """Parse ``LIMIT [offset,] count`` or ``LIMIT count OFFSET offset`` into ``query``."""
            self._advance()
            count = self._limit_value()

            offset = None
            if self._match(T.COMMA):
                offset = count
                count = self._limit_value()
            elif self._match(T.OFFSET):
                offset = self._limit_value()

            if offset is not None:
                query.set("offset", exp.Offset(expression=offset))
            query.set("limit", exp.Limit(expression=count))

        def _limit_value(self) -> _Node:
            """Parse a LIMIT or OFFSET value, which must be an integer literal or a placeholder."""
            if self._match(T.PLACEHOLDER):
                return exp.Placeholder()

            digits = self._curr.text
            if self._curr.token_type is not T.NUMBER or not digits.isdecimal():
                self._fail()
            if len(digits) > 20 or int(digits) > _MAX_LIMIT_VALUE:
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
                # A name without `@` would be a variable of a stored program.
                name = self._identifier().name
                raise mysql_error(ErrorCode.SP_UNDECLARED_VAR, name)
            if self._depth > 1:
                raise mysql_error(ErrorCode.MISPLACED_INTO)
            if self._into_variables:
                raise mysql_error(ErrorCode.MULTIPLE_INTO_CLAUSES)

            variables = self._comma_list(self._user_variable)
            self._into_variables = tuple(variable.name.lower() for variable in variables)

        def _lock(self) -> None:
            """Parse and discard a locking clause. Queries read a snapshot, so they need no locks."""
            # LOCK IN SHARE MODE
            if self._match(T.LOCK):
                self._expect(T.IN)
                self._expect_word("SHARE")
                self._expect_word("MODE")
                return

            # FOR {UPDATE | SHARE} [OF tables] [SKIP LOCKED | NOWAIT]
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

            An ON or USING clause is attached to the most recent join that has no condition yet. The joins in
            between become nested: ``a JOIN b JOIN c ON x ON y`` means ``a JOIN (b JOIN c ON x) ON y``.
            """
            joins: list[exp.Join] = []
            open_indexes: list[int] = []  # A stack of the joins that can still receive a condition.
            while True:
                kind = self._curr.token_type
                if open_indexes and kind in (T.ON, T.USING):
                    index = open_indexes.pop()
                    self._join_condition(joins[index])
                    _add_joins(joins[index].this, joins[index + 1 :])
                    del joins[index + 1 :]
                    continue

                # LEFT and RIGHT joins require a condition, and only another join may come before it.
                needs_condition = any(joins[index].side for index in open_indexes)
                if needs_condition and kind not in _JOINS:
                    self._fail()

                if kind is T.COMMA:
                    # A comma has lower precedence than JOIN, so the joins before it are complete.
                    self._advance()
                    open_indexes.clear()
                    joins.append(exp.Join(this=self._table()))
                elif kind in _JOINS:
                    join = self._join()
                    if join.args.get("method") != "NATURAL":
                        open_indexes.append(len(joins))
                    joins.append(join)
                else:
                    return joins

                if len(joins) >= MAX_TABLES:
                    raise mysql_error(ErrorCode.TOO_MANY_TABLES, MAX_TABLES)

        def _join(self) -> exp.Join:
            """Parse the keywords of a join and its table, as in ``LEFT OUTER JOIN t``, but no condition."""
            side = None
            method = None
            if not self._match(T.STRAIGHT_JOIN):
                if self._match(T.NATURAL):
                    method = "NATURAL"

                if self._match_set((T.LEFT, T.RIGHT)):
                    side = self._prev.text.upper()
                    self._match(T.OUTER)
                elif method == "NATURAL":
                    self._match(T.INNER)
                else:
                    self._match_set((T.INNER, T.CROSS))
                self._expect(T.JOIN)

            return exp.Join(this=self._table(), side=side, method=method)

        def _join_condition(self, join: _Node) -> None:
            """Parse ``ON condition`` or ``USING (columns)`` into ``join``."""
            if self._match(T.ON):
                start = self._index
                join.set("on", self._expression())
                join.meta[SOURCE_SPAN] = self._source_span(start)
            else:
                self._expect(T.USING)
                join.set("using", self._list_in_parentheses(self._identifier))

        def _table(self) -> _Node:
            """Parse one table reference of a FROM clause, including its alias."""
            if self._curr.token_type is T.L_PAREN:
                return self._with_alias(self._parenthesized_table())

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

            # name [PARTITION (names)] [alias] [index hints]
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
            """Parse ``table`` or ``database.table``."""
            first = self._identifier()
            if self._match(T.DOT):
                return exp.Table(this=self._identifier(), db=first)
            return exp.Table(this=first, db=None)

        def _table_alias(self) -> _Node | None:
            """Parse ``[AS] name [(columns)]``, or return None if no alias comes next."""
            if not self._match(T.ALIAS) and self._curr.token_type not in _NAMES:
                return None
            return exp.TableAlias(this=self._identifier(), columns=self._column_names())

        def _with_alias(self, table: _Node) -> _Node:
            """Parse the required alias after a derived table. Return any other table unchanged."""
            if _is_unnamed_subquery(table):
                table.set("alias", self._table_alias())
                if _is_unnamed_subquery(table):
                    self._defer_error(mysql_error(ErrorCode.DERIVED_MUST_HAVE_ALIAS))
            return table

        def _parenthesized_table(self) -> _Node:
            """Parse parenthesized joined tables or a parenthesized query, allowing nested parentheses."""
            self._enter_nesting()
            self._advance()

            if self._at_query():
                table: _Node = exp.Subquery(this=self._query())
            elif self._curr.token_type is not T.L_PAREN:
                table = self._joined(self._table())
            else:
                # Only the token after the inner parentheses shows what the outer ones contain.
                table = self._parenthesized_table()
                if _is_unnamed_subquery(table) and self._curr.token_type in _AFTER_QUERY:
                    # ((SELECT 1) UNION SELECT 2)
                    table = exp.Subquery(this=self._query(table))
                elif not self._match(T.R_PAREN, advance=False):
                    # ((SELECT 1) AS a JOIN b)
                    table = self._joined(self._with_alias(table))

            self._expect(T.R_PAREN)
            self._depth -= 1
            return table

        def _joined(self, table: _Node) -> _Node:
            """Parse the joins that follow ``table``, and return it with those joins attached."""
            _add_joins(table, self._joins())
            return table

        def _index_hint(self) -> None:
            """Parse and discard ``{INDEX | KEY} [FOR purpose] (names)``, after USE, FORCE or IGNORE."""
            allows_empty_list = self._prev.token_type is T.USE
            if not self._match(T.INDEX):
                self._expect(T.KEY)

            if self._match(T.FOR) and not self._match(T.JOIN):
                self._expect_word("ORDER", "GROUP")
                self._expect_word("BY")

            if allows_empty_list and self._next.token_type is T.R_PAREN:
                self._advance(2)
            else:
                self._list_in_parentheses(self._index_name)

        def _index_name(self) -> _Node:
            if self._accept_word("PRIMARY"):
                return exp.to_identifier("PRIMARY")
            return self._identifier()

        # --- expressions

        def _expression(self, min_precedence: int = _OR, left: _Node | None = None) -> _Node:
            """Parse an expression, up to the first operator with a precedence below ``min_precedence``.

            ``left`` is the first operand, if the caller has already parsed it.
            """
            # MySQL's grammar also has an upper bound: the result of NOT, IS or a predicate cannot be the left
            # operand of an operator that binds more tightly. `a IS NULL + 1` is a syntax error.
            max_precedence = _CONCAT

            if left is None:
                if self._curr.token_type is T.NOT and min_precedence <= _NOT:
                    self._advance()
                    self._enter_nesting()
                    left = exp.Not(this=self._expression(_NOT))
                    self._depth -= 1
                    max_precedence = _AND
                else:
                    left = self._operand()

            # Precedence climbing: each iteration applies one operator to everything on its left.
            while True:
                kind = self._curr.token_type
                binary = _BINARY_OPERATORS.get(kind)
                if binary is None:
                    precedence = _POSTFIX_OPERATORS.get(kind)
                    if precedence is None or not min_precedence <= precedence <= max_precedence:
                        return left

                    if kind is T.IS:
                        left, max_precedence = self._is(left)
                    else:
                        left = self._predicate(left)
                        max_precedence = _COMPARISON
                    continue

                precedence, node_class = binary
                if not min_precedence <= precedence <= max_precedence:
                    return left

                self._advance()
                if precedence == _COMPARISON and self._curr.token_type in (T.ALL, T.ANY, T.SOME):
                    right = self._quantified_subquery()
                else:
                    # Operators are left-associative, so the right operand takes only tighter ones.
                    right = self._expression(precedence + 1)

                if kind is CONCAT:
                    left = _build_call("CONCAT", [left, right])
                else:
                    left = node_class(this=left, expression=right)

        def _is(self, operand: _Node) -> tuple[_Node, int]:
            """Parse ``IS [NOT]`` followed by NULL, TRUE, FALSE or UNKNOWN.

            Returns:
                The node, and the highest precedence allowed for the next operator.
            """
            self._advance()
            negated = self._match(T.NOT)

            # `a IS NULL = b` is valid, but only a logical operator may follow the other tests.
            max_precedence = _COMPARISON if self._curr.token_type is T.NULL else _AND

            if self._match_set((T.NULL, T.UNKNOWN)):
                value: _Node = exp.Null()
            elif self._match_set((T.TRUE, T.FALSE)):
                value = exp.Boolean(this=self._prev.token_type is T.TRUE)
            else:
                self._fail()

            test: _Node = exp.Is(this=operand, expression=value)
            if negated:
                test = exp.Not(this=test)
            return test, max_precedence

        def _predicate(self, left: _Node) -> _Node:
            """Parse an IN, BETWEEN, LIKE, REGEXP, MEMBER OF or SOUNDS LIKE predicate on ``left``."""
            negated = self._match(T.NOT)
            kind = self._curr.token_type
            if negated and kind not in (T.IN, T.BETWEEN, T.LIKE, T.RLIKE):
                self._fail()
            self._advance()

            predicate: _Node
            match kind:
                case T.LIKE:
                    pattern = self._operand()
                    escape = self._operand() if self._match(T.ESCAPE) else None
                    # Unlike the other nodes, this one holds its own negation.
                    return exp.Like(this=left, expression=pattern, negate=negated or None, escape=escape)
                case T.MEMBER_OF:
                    self._accept_word("OF")
                    array = self._parenthesized(self._operand)
                    predicate = exp.JSONArrayContains(this=left, expression=array)
                case T.SOUNDS_LIKE:
                    # `a SOUNDS LIKE b` means `SOUNDEX(a) = SOUNDEX(b)`.
                    self._expect(T.LIKE)
                    right = self._expression(_BIT_OR)
                    predicate = exp.EQ(
                        this=_build_call("SOUNDEX", [left]), expression=_build_call("SOUNDEX", [right])
                    )
                case T.RLIKE:
                    pattern = self._expression(_BIT_OR)
                    predicate = _build_call("REGEXP_LIKE", [left, pattern])
                case T.BETWEEN:
                    low = self._expression(_BIT_OR)
                    self._expect(T.AND)
                    high = self._expression(_PREDICATE)
                    predicate = exp.Between(this=left, low=low, high=high)
                case _:
                    predicate = self._in(left)

            return exp.Not(this=predicate) if negated else predicate

        def _in(self, left: _Node) -> _Node:
            """Parse the parenthesized list or subquery after IN."""
            # No list has as many items as the statement has tokens, so this list is not limited.
            right = self._parentheses(max_items=len(self._tokens))
            if isinstance(right, exp.Subquery):
                return exp.In(this=left, query=right)
            if isinstance(right, exp.Tuple):
                return exp.In(this=left, expressions=right.expressions)
            return exp.In(this=left, expressions=[right.this])

        def _operand(self) -> _Node:
            """Parse an operand, including its prefix operators and COLLATE clauses."""
            rule = self._OPERANDS.get(self._curr.token_type)
            if rule is None:
                self._fail()
            operand = rule(self)

            while self._match(T.COLLATE):
                if self._match(T.STRING):
                    collation = self._prev.text
                else:
                    collation = self._identifier().name
                operand = exp.Collate(this=operand, expression=exp.var(collation))
            return operand

        def _prefixed(self) -> _Node:
            """Parse ``-a``, ``+a``, ``~a``, ``!a`` or ``BINARY a``."""
            self._enter_nesting()
            kind = self._curr.token_type
            self._advance()
            operand = self._operand()
            self._depth -= 1

            match kind:
                case T.DASH:
                    return exp.Neg(this=operand)
                case T.TILDE:
                    return exp.BitwiseNot(this=operand)
                case T.EXCLAMATION:
                    # `!` binds more tightly than NOT, so `!a = b` means `(NOT a) = b`.
                    return exp.Paren(this=exp.Not(this=operand))
                case T.BINARY:
                    return exp.Cast(this=operand, to=_data_type(exp.DType.BINARY))
                case _:
                    operand.meta[HAS_PLUS_SIGN] = True
                    return operand

        def _string(self) -> _Node:
            """Parse a string literal, concatenating any adjacent string literals."""
            first = self._curr
            text = first.text
            self._advance()
            while self._match(T.STRING):
                text += self._prev.text

            literal = exp.Literal.string(text)
            return _locate(literal, first) if self._prev is first else literal

        def _constant(self) -> _Node:
            """Parse a number, a hexadecimal or bit literal, NULL, TRUE, FALSE or a placeholder."""
            kind = self._curr.token_type
            text = self._curr.text
            self._advance()

            match kind:
                case T.NUMBER:
                    if text.startswith("."):
                        text = f"0{text}"
                    return _locate(exp.Literal.number(text), self._prev)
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
            introducer = self._curr.text.lower()
            self._advance()

            is_text = self._curr.token_type is T.STRING
            if is_text:
                literal = self._string()
            elif self._curr.token_type in (T.HEX_STRING, T.BIT_STRING):
                literal = self._constant()
            else:
                self._fail()

            if introducer == "_binary":
                # Hexadecimal and bit literals are binary strings already.
                return exp.Cast(this=literal, to=_data_type(exp.DType.BINARY)) if is_text else literal

            # After a deferred error, NULL stands in for the literal so that parsing can continue.
            if introducer not in _CODECS:
                self._defer_error(unsupported(f"the character set introducer {introducer}", by="MySQL"))
                return exp.Null()

            data = literal.name.encode() if is_text else constant_bytes(literal)
            try:
                return exp.Literal.string(data.decode(_CODECS[introducer]))
            except UnicodeDecodeError as error:
                self._defer_error(_decoding_error(introducer, data[error.start :]))
                return exp.Null()

        def _parentheses(self, max_items: int = MAX_LIST_ITEMS) -> _Node:
            """Parse a parenthesized expression, row constructor or subquery."""
            self._enter_nesting()
            self._expect(T.L_PAREN)

            if self._at_query():
                node: _Node = exp.Subquery(this=self._query())
            else:
                first = self._expression()
                if self._match(T.COMMA):
                    others = self._comma_list(self._expression, max_items)
                    node = exp.Tuple(expressions=[first, *others])
                elif not isinstance(first, exp.Subquery):
                    node = exp.Paren(this=first)
                elif self._curr.token_type in _AFTER_QUERY:
                    # ((SELECT 1) UNION SELECT 2)
                    node = exp.Subquery(this=self._query(first))
                else:
                    # ((SELECT 1))
                    node = exp.Subquery(this=first)

            self._expect(T.R_PAREN)
            self._depth -= 1
            return node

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

        def _variable_or_assignment(self) -> _Node:
            """Parse ``@name`` or ``@name := value``."""
            variable = self._user_variable()
            if self._match(T.COLON_EQ):
                return exp.PropertyEQ(this=variable, expression=self._expression())
            return variable

        def _system_variable(self) -> _Node:
            """Parse ``@@name`` or ``@@scope.name``."""
            self._advance()
            first = self._identifier()
            if self._match(T.DOT):
                return exp.SessionParameter(this=self._identifier(), kind=first.name)
            return exp.SessionParameter(this=first, kind=None)

        def _name(self) -> _Node:
            """Parse an operand that starts with a name: a column, a function call or ``DATE'..'``."""
            token = self._curr
            next_type = self._next.token_type
            if next_type is T.L_PAREN:
                return self._call()
            if next_type is T.STRING and token.token_type is T.VAR and token.text.upper() in _TEMPORAL:
                return self._temporal_literal()

            # [[database.]table.]column, or database.function(arguments)
            start = self._index
            parts = [self._identifier()]
            while self._match(T.DOT):
                if len(parts) == 3:
                    self._fail(self._prev)
                if self._next.token_type is T.L_PAREN and self._curr.token_type is not T.L_PAREN:
                    return self._qualified_call(parts[0].name)
                parts.append(self._identifier())

            column = exp.Column(this=parts.pop())
            if parts:
                column.set("table", parts.pop())
            if parts:
                column.set("db", parts.pop())

            # `column->'$.a'` extracts a JSON value, and `column->>'$.a'` also unquotes it.
            if not self._match_set((T.ARROW, T.DARROW)):
                return column
            unquotes = self._prev.token_type is T.DARROW
            value = _build_call("JSON_EXTRACT", [column, self._single_string()])
            value.meta[SOURCE_SPAN] = self._source_span(start)
            return _build_call("JSON_UNQUOTE", [value]) if unquotes else value

        def _single_string(self) -> _Node:
            """Parse a single string literal at a position where the grammar allows no other expression."""
            self._expect(T.STRING)
            return exp.Literal.string(self._prev.text)

        def _number(self) -> _Node:
            self._expect(T.NUMBER)
            return exp.Literal.number(self._prev.text)

        def _temporal_literal(self) -> _Node:
            """Parse a DATE, TIME or TIMESTAMP literal. An invalid value defers `InvalidTemporal` (1525)."""
            keyword = self._curr.text.upper()
            text = self._next.text
            self._advance(2)

            data_type = _data_type(_TEMPORAL[keyword])
            if keyword == "TIME":
                _, is_valid = read_time(text)
                # The digits of the fraction give the precision: TIME '10:00:00.25' is a TIME(2).
                if fraction := re.search(r"\.(\d{1,6})", text):
                    precision = exp.Literal.number(len(fraction[1]))
                    data_type.set("expressions", [exp.DataTypeParam(this=precision)])
            else:
                # A DATE must not have a time of day, and a TIMESTAMP must have one.
                value = try_temporal(text)
                is_valid = value is not None and value.is_date == (keyword == "DATE")

            if not is_valid:
                type_name = _TEMPORAL_DISPLAY_NAMES[keyword]
                self._defer_error(InvalidTemporal(f"Incorrect {type_name} value: '{text}'"))
            return exp.Cast(this=_locate(exp.Literal.string(text), self._prev), to=data_type)

        def _interval(self) -> _Node:
            """Parse an interval such as ``INTERVAL 1 DAY``, or a call of the ``INTERVAL(a, b)`` function.

            The node of the function has no ``unit``.
            """
            self._advance()

            # A parenthesis starts either the arguments, or an amount as in `INTERVAL (1 + 2) * 3 DAY`.
            first_operand = None
            if self._curr.token_type is T.L_PAREN:
                first_operand = self._operand()
                if isinstance(first_operand, exp.Tuple):
                    return exp.Interval(this=first_operand)

            amount = self._expression(left=first_operand)
            return exp.Interval(this=amount, unit=self._unit())

        def _interval_operand(self) -> _Node:
            """Parse INTERVAL as an operand. With a unit, it must follow ``+`` or ``-``, or precede ``+``."""
            follows_sign = self._prev.token_type in (T.PLUS, T.DASH)
            interval = self._interval()
            precedes_plus = self._curr.token_type is T.PLUS

            if "unit" in interval.args and not follows_sign and not precedes_plus:
                self._fail()
            return interval

        def _unit(self, known: Container[str] = _UNITS) -> _Node:
            """Parse one of the ``known`` words, such as ``DAY`` or its ODBC spelling ``SQL_TSI_DAY``."""
            unit = self._curr.text.upper().removeprefix("SQL_TSI_")
            if unit not in known or self._curr.token_type in (T.STRING, T.IDENTIFIER):
                self._fail()
            self._advance()
            return exp.var(unit)

        def _case(self) -> _Node:
            """Parse ``CASE [value] WHEN a THEN b ... [ELSE c] END``."""
            self._enter_nesting()
            self._advance()

            value = None
            if self._curr.token_type is not T.WHEN:
                value = self._expression()
                if not self._match(T.WHEN, advance=False):
                    self._fail()

            branches: list[_Node] = []
            while self._match(T.WHEN):
                condition = self._expression()
                self._expect(T.THEN)
                branches.append(exp.If(this=condition, true=self._expression()))
            if len(branches) > MAX_LIST_ITEMS:
                raise _too_long(MAX_LIST_ITEMS)

            default = self._expression() if self._match(T.ELSE) else None
            self._expect(T.END)
            self._depth -= 1
            return exp.Case(this=value, ifs=branches, default=default)

        def _quantified_subquery(self) -> _Node:
            """Parse EXISTS, ANY, SOME or ALL and the subquery that follows it."""
            kind = self._curr.token_type
            self._advance()
            query = self._parenthesized(self._query)

            match kind:
                case T.EXISTS:
                    return exp.Exists(this=query)
                case T.ALL:
                    return exp.All(this=exp.Subquery(this=query))
                case _:
                    return exp.Any(this=exp.Subquery(this=query))

        # --- functions

        def _call(self) -> _Node:
            """Parse ``name(arguments)`` and any OVER clause. The caller has checked the parenthesis."""
            name_token = self._curr
            if name_token.token_type is T.IDENTIFIER:
                raise mysql_error(ErrorCode.FUNC_INEXISTENT_NAME_COLLISION, name_token.text)
            name = name_token.text.upper()
            signature = SIGNATURES.get(name)

            start = self._index
            self._enter_nesting()
            self._advance(2)
            if rule := self._CALLS.get(name):
                call = rule(self)
            else:
                call = _build_call(name_token.text, self._arguments(name_token.text, signature))
            self._expect(T.R_PAREN)
            self._depth -= 1
            if name == "JSON_EXTRACT":
                call.meta[SOURCE_SPAN] = self._source_span(start)

            # OVER is required after a window function, and optional after an aggregate.
            kind = None if signature is None else signature.kind
            if kind == "window" or (kind == "aggregate" and self._curr.token_type is T.OVER):
                return self._over_clause(call, name)
            return call

        def _qualified_call(self, database: str) -> _Node:
            """Parse the call after ``database.``. Only the database ``sys`` has functions."""
            if database.lower() != "sys":
                self._defer_error(UnknownFunction(f"FUNCTION {database}.{self._curr.text} does not exist"))
            return self._call()

        def _arguments(self, name: str, signature: Signature | None) -> list[_Node]:
            """Parse the arguments of the function ``name`` and check their number against ``signature``.

            The number is not checked if ``signature`` is None, which means that the function is unknown.

            Raises:
                SqlError: If there are too few or too many arguments. The code is 1064 for functions whose
                    argument count is part of MySQL's grammar, and 1582 for the others.
            """
            if name.upper() in _DISTINCT_FUNCTIONS:
                has_all = self._match(T.ALL)
                if not has_all and self._match(T.DISTINCT):
                    return [exp.Distinct(expressions=[self._expression()])]
            if name.upper() in _PRECISION_FUNCTIONS:
                if self._curr.token_type not in (T.R_PAREN, T.NUMBER, T.PLACEHOLDER):
                    self._fail()

            # MySQL reads a generic call to its end, and counts the arguments later. A function that has its
            # own rule in MySQL's grammar fails at the first token that does not fit.
            if signature is None or signature.is_counted:
                is_generic = True
                max_arguments = MAX_LIST_ITEMS
            else:
                is_generic = False
                max_arguments = signature.most

            arguments: list[_Node] = []
            has_more = self._curr.token_type is not T.R_PAREN
            while has_more:
                if len(arguments) == max_arguments:
                    self._reject_extra_argument(max_arguments)
                arguments.append(self._expression())

                if is_generic and self._accept_alias():
                    # MySQL's grammar allows an alias here because user-defined functions accept one.
                    self._alias()
                    self._defer_error(mysql_error(ErrorCode.WRONG_PARAMETERS_TO_NATIVE_FCT, name))
                has_more = self._match(T.COMMA)

            if signature is not None and not signature.least <= len(arguments) <= signature.most:
                if not is_generic:
                    self._fail()
                self._defer_error(mysql_error(ErrorCode.WRONG_PARAMCOUNT_TO_NATIVE_FCT, name))
            return arguments

        def _reject_extra_argument(self, max_arguments: int) -> NoReturn:
            """Raise the error for an argument at the current token, which exceeds ``max_arguments``."""
            if max_arguments == MAX_LIST_ITEMS:
                raise _too_long(MAX_LIST_ITEMS)
            if max_arguments == 0:
                self._fail()
            self._fail(self._prev)  # The comma before the argument is already unexpected.

        # --- functions with special syntax
        #
        # The rules of `_CALLS` start after the opening parenthesis, and stop before the closing one.

        def _called_name(self) -> str:
            """Return the function's name as written. A rule must call this before it consumes a token."""
            return str(self._tokens[self._index - 2].text)

        def _count_arguments(self) -> _Node:
            """Parse the arguments of ``COUNT(*)``, ``COUNT(DISTINCT a, b)`` or ``COUNT([ALL] a)``."""
            if self._match(T.STAR):
                return _build_call("COUNT", [exp.Star()])
            if self._match(T.DISTINCT):
                return _build_call("COUNT", [exp.Distinct(expressions=self._expressions())])
            self._match(T.ALL)
            return _build_call("COUNT", [self._expression()])

        def _date_add_arguments(self) -> _Node:
            """Parse the arguments of ``DATE_ADD(date, INTERVAL 1 DAY)``, DATE_SUB, ADDDATE or SUBDATE.

            ADDDATE and SUBDATE also accept a number of days instead of an interval.
            """
            name = self._called_name()
            date = self._expression()
            self._expect(T.COMMA)

            if self._curr.token_type is T.INTERVAL:
                amount = self._interval()
            elif name.upper() in ("ADDDATE", "SUBDATE"):
                amount = self._expression()
            else:
                self._fail()
            return _build_call(name, [date, amount])

        def _timestamp_arguments(self) -> _Node:
            """Parse the arguments of ``TIMESTAMPADD(DAY, 1, date)`` or ``TIMESTAMPDIFF(DAY, a, b)``."""
            name = self._called_name()
            unit = self._unit()
            self._expect(T.COMMA)
            first = self._expression()
            self._expect(T.COMMA)
            second = self._expression()
            return _build_call(name, [unit, first, second])

        def _get_format(self) -> _Node:
            """Parse the arguments of ``GET_FORMAT(DATE, 'ISO')``."""
            kind = self._unit(_COLUMN_TYPES)
            self._expect(T.COMMA)
            return _build_call("GET_FORMAT", [kind, self._expression()])

        def _extract(self) -> _Node:
            """Parse the arguments of ``EXTRACT(DAY FROM date)``."""
            unit = self._unit()
            self._expect(T.FROM)
            return exp.Extract(this=unit, expression=self._expression())

        def _position(self) -> _Node:
            """Parse the arguments of ``POSITION(substring IN text)`` into a call of LOCATE."""
            substring = self._expression(_BIT_OR)  # A lower precedence would read IN as a predicate.
            self._expect(T.IN)
            return _build_call("LOCATE", [substring, self._expression()])

        def _substring(self) -> _Node:
            """Parse the arguments of ``SUBSTRING(text, 2[, 3])`` or ``SUBSTRING(text FROM 2 [FOR 3])``."""
            name = self._called_name()
            text = self._expression()

            if self._match(T.FROM):
                length_separator = T.FOR
            else:
                self._expect(T.COMMA)
                length_separator = T.COMMA

            arguments = [text, self._expression()]
            if self._match(length_separator):
                arguments.append(self._expression())
            return _build_call(name, arguments)

        def _trim(self) -> _Node:
            """Parse the arguments of TRIM.

            LEADING and TRAILING become calls of LTRIM and RTRIM, with the string to remove as an optional
            second argument.
            """
            if self._at_word(*_TRIM_FUNCTIONS):
                # TRIM(LEADING FROM text)
                name = _TRIM_FUNCTIONS[self._expect_word(*_TRIM_FUNCTIONS)]
                if self._match(T.FROM):
                    return _build_call(name, [self._expression()])

                # TRIM(LEADING removed FROM text)
                removed = self._expression()
                self._expect(T.FROM)
                return _build_call(name, [self._expression(), removed])

            # TRIM(text) or TRIM(removed FROM text)
            first = self._expression()
            if self._match(T.FROM):
                return _build_call("TRIM", [self._expression(), first])
            return _build_call("TRIM", [first])

        def _group_concat(self) -> _Node:
            """Parse the arguments of ``GROUP_CONCAT([DISTINCT] a, b [ORDER BY c] [SEPARATOR ','])``."""
            is_distinct = self._match(T.DISTINCT)
            parts = self._expressions()

            value = parts[0] if len(parts) == 1 else exp.Concat(expressions=parts)
            if is_distinct:
                value = exp.Distinct(expressions=[value])
            if self._curr.token_type is T.ORDER_BY:
                value = self._order(value)

            separator = self._single_string() if self._match(T.SEPARATOR) else None
            return exp.GroupConcat(this=value, separator=separator)

        def _percentile(self) -> _Node:
            """Parse the arguments of ``PERCENTILE_CONT(0.5) WITHIN GROUP (ORDER BY value)``.

            This is the standard form, which MySQL lacks. The caller consumes the last parenthesis.
            """
            fraction = self._expression()
            self._expect(T.R_PAREN)

            self._expect_word("WITHIN")
            self._expect_word("GROUP")
            self._expect(T.L_PAREN)
            self._expect_word("ORDER")
            self._expect_word("BY")
            key = self._sort_key()

            descending = exp.Boolean(this=key.args["desc"])
            return _build_call("PERCENTILE_CONT", [key.this, fraction, descending])

        def _cast(self) -> _Node:
            """Parse the arguments of ``CAST(value AS type)``."""
            value = self._expression()
            if self._accept_word("AT", "TIME"):
                raise unsupported("AT TIME ZONE (use CONVERT_TZ)")
            self._expect(T.ALIAS)
            return exp.Cast(this=value, to=self._type(_CAST_TYPES))

        def _convert(self) -> _Node:
            """Parse the arguments of ``CONVERT(value, type)`` or ``CONVERT(value USING charset)``."""
            value = self._expression()
            if self._match(T.USING):
                return self._in_character_set(value)
            self._expect(T.COMMA)
            return exp.Cast(this=value, to=self._type(_CAST_TYPES))

        def _in_character_set(self, value: _Node) -> _Node:
            """Parse the character set after USING, and return a cast of ``value`` to it."""
            character_set = exp.var(self._character_set())
            data_type = exp.DataType(this=exp.DType.CHARACTER_SET, kind=character_set, nested=False)
            return exp.Cast(this=value, to=data_type)

        def _character_set(self) -> str:
            """Parse the name of a character set or collation: a string, BINARY or an identifier."""
            if self._match_set((T.STRING, T.BINARY)):
                return self._prev.text
            return self._identifier().name

        def _char_arguments(self) -> _Node:
            """Parse the arguments of ``CHAR(65, 66 [USING charset])``."""
            call = _build_call("CHAR", self._expressions())
            if self._match(T.USING):
                return self._in_character_set(call)
            return call

        def _match_against(self) -> NoReturn:
            raise unsupported("MATCH ... AGAINST (use LIKE or REGEXP)")

        def _type(self, types: dict[str, Any]) -> _Node:
            """Parse a type such as ``DECIMAL(10, 2)``. ``types`` is `_CAST_TYPES` or `_COLUMN_TYPES`."""
            is_column = types is _COLUMN_TYPES

            word = self._curr.text.upper()
            if word not in types or self._curr.token_type in (T.STRING, T.IDENTIFIER):
                self._fail()
            self._advance()
            kind = types[word]
            data_type = _data_type(kind)

            # The second word of SIGNED INTEGER or DOUBLE PRECISION has no effect.
            if word in ("SIGNED", "UNSIGNED") and self._at_word("INTEGER", "INT"):
                self._advance()
            elif word == "DOUBLE":
                self._accept_word("PRECISION")

            if self._curr.token_type is T.L_PAREN:
                if word == "ENUM":
                    parameters = self._list_in_parentheses(self._single_string)
                else:
                    sizes = self._list_in_parentheses(self._number)
                    parameters = [exp.DataTypeParam(this=size) for size in sizes]
                data_type.set("expressions", parameters)

            # sqlglot names the unsigned types UINT, UBIGINT and so on. Other types reject UNSIGNED.
            unsigned_kind = exp.DType.__members__.get(f"U{kind.name}")
            if is_column and unsigned_kind is not None and self._accept_word("UNSIGNED"):
                data_type.set("this", unsigned_kind)

            # The character set and the collation of a JSON_TABLE column are ignored.
            if self._accept_word("CHARACTER", "SET") or self._accept_word("CHARSET"):
                character_set = exp.var(self._character_set())
                if not is_column:
                    data_type.set("this", exp.DType.CHARACTER_SET)
                    data_type.set("kind", character_set)
            if is_column and self._match(T.COLLATE):
                self._character_set()
            return data_type

        # --- JSON

        def _json_value(self) -> _Node:
            """Parse the arguments of ``JSON_VALUE(document, '$.a' [RETURNING type] [NULL ON EMPTY] ...)``."""
            document = self._expression()
            self._expect(T.COMMA)
            node = exp.JSONValue(this=document, path=self._single_string())

            if self._accept_word("RETURNING"):
                node.set("returning", self._type(_CAST_TYPES))
            self._error_clauses(node, self._operand)
            return node

        def _json_table(self) -> _Node:
            """Parse the arguments of ``JSON_TABLE(document, '$[*]' COLUMNS (...))``."""
            document = self._expression()
            self._expect(T.COMMA)
            path = self._single_string()
            return exp.JSONTable(this=document, path=path, schema=self._json_columns())

        def _json_columns(self) -> _Node:
            self._expect_word("COLUMNS")
            return exp.JSONSchema(expressions=self._list_in_parentheses(self._json_column))

        def _json_column(self) -> _Node:
            """Parse one JSON_TABLE column or NESTED PATH clause.

            The node arguments ``exists``, ``empty`` and ``error`` are z4's additions to sqlglot's node.
            """
            # NESTED PATH '$.a' COLUMNS (...)
            if self._accept_word("NESTED"):
                self._expect_word("PATH")
                path = self._single_string()
                return exp.JSONColumnDef(path=path, nested_schema=self._json_columns())

            # name FOR ORDINALITY
            name = self._identifier()
            if self._match(T.FOR):
                self._expect_word("ORDINALITY")
                return exp.JSONColumnDef(this=name, ordinality=True)

            # name type [EXISTS] PATH '$.a' [action ON EMPTY] [action ON ERROR]
            column = exp.JSONColumnDef(this=name, kind=self._type(_COLUMN_TYPES))
            if self._match(T.EXISTS):
                column.set("exists", True)
            self._expect_word("PATH")
            column.set("path", self._single_string())
            self._error_clauses(column, self._column_default)
            return column

        def _error_clauses(self, node: _Node, default_rule: Callable[[], _Node]) -> None:
            """Parse ON EMPTY and ON ERROR clauses into the ``empty`` and ``error`` arguments of ``node``.

            Each action is NULL, ERROR, or DEFAULT followed by a value that ``default_rule`` parses.
            """
            while self._at_word("NULL", "ERROR", "DEFAULT"):
                word = self._expect_word("NULL", "ERROR", "DEFAULT")
                action = default_rule() if word == "DEFAULT" else exp.var(word)

                self._expect(T.ON)
                event = self._expect_word("EMPTY", "ERROR").lower()
                if event in node.args:
                    self._fail(self._prev)
                node.set(event, action)

        def _column_default(self) -> _Node:
            """Parse the value after DEFAULT in a JSON_TABLE column. Only a string is supported."""
            if self._curr.token_type is not T.STRING:
                feature = "non-string DEFAULT value for a column in a JSON_TABLE expression"
                self._defer_error(unsupported(feature, by="MySQL"))
                return self._operand()
            return self._single_string()

        # --- windows

        def _over_clause(self, call: _Node, name: str) -> _Node:
            """Parse the required OVER clause after a ``call`` of ``name``, and return the window node."""
            # FROM FIRST and RESPECT NULLS only state the defaults.
            if name == "NTH_VALUE" and self._match(T.FROM):
                self._expect_word("FIRST")
            if self._accept_word("RESPECT"):
                self._expect_word("NULLS")

            self._expect(T.OVER)
            if self._curr.token_type is not T.L_PAREN:
                return exp.Window(this=call, alias=self._identifier(), over="OVER")
            return self._window(call, over="OVER")

        def _named_window(self) -> _Node:
            """Parse ``name AS (...)`` in a WINDOW clause."""
            name = self._identifier()
            self._expect(T.ALIAS)
            return self._window(name)

        def _window(self, this: _Node, over: str | None = None) -> _Node:
            """Parse ``([base_window] [PARTITION BY a] [ORDER BY b] [frame])``.

            ``this`` is the call before OVER, or the name that a WINDOW clause defines.
            """
            self._expect(T.L_PAREN)
            window = exp.Window(this=this, over=over)

            if self._curr.token_type in _NAMES:
                window.set("alias", self._identifier())
            if self._match(T.PARTITION):
                self._expect_word("BY")
                window.set("partition_by", self._expressions())
            if self._curr.token_type is T.ORDER_BY:
                window.set("order", self._order())
            if self._curr.token_type in (T.ROWS, T.RANGE):
                window.set("spec", self._frame())

            self._expect(T.R_PAREN)
            return window

        def _frame(self) -> _Node:
            """Parse a frame such as ``ROWS 1 PRECEDING`` or ``RANGE BETWEEN CURRENT ROW AND 1 FOLLOWING``."""
            frame = exp.WindowSpec(kind=self._expect_word("ROWS", "RANGE"))
            bounds = ("start", "end") if self._match(T.BETWEEN) else ("start",)

            for bound in bounds:
                if bound == "end":
                    self._expect(T.AND)

                if self._accept_word("CURRENT"):
                    self._expect(T.ROW)
                    frame.set(bound, "CURRENT ROW")
                    continue

                if self._accept_word("UNBOUNDED"):
                    frame.set(bound, "UNBOUNDED")
                elif self._curr.token_type is T.INTERVAL:
                    frame.set(bound, self._interval())
                elif self._match(T.PLACEHOLDER):
                    frame.set(bound, exp.Placeholder())
                else:
                    frame.set(bound, self._number())
                frame.set(f"{bound}_side", self._expect_word("PRECEDING", "FOLLOWING"))
            return frame

        # --- calls that start with a reserved word

        def _call_with_optional_parentheses(self) -> _Node:
            """Parse a call of a function whose parentheses are optional, such as CURRENT_TIMESTAMP."""
            if self._next.token_type is T.L_PAREN:
                return self._call()
            self._advance()
            return _build_call(self._prev.text, [])

        def _reserved_call(self) -> _Node:
            """Parse a call such as ``LEFT(a, 1)``, whose name is reserved and so cannot be a column."""
            if self._next.token_type is not T.L_PAREN:
                # At the end of the statement, `_next` is false, so the error is located at the name.
                self._fail(self._next)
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
                _call_with_optional_parentheses,
            ),
            **dict.fromkeys((T.FUNCTION, T.LEFT, T.RIGHT, T.MOD, T.VALUES, T.ROW, T.DEFAULT), _reserved_call),
            T.STRING: _string,
            T.NATIONAL_STRING: _string,
            T.INTRODUCER: _introduced_literal,
            T.L_PAREN: _parentheses,
            T.PARAMETER: _variable_or_assignment,
            T.SESSION_PARAMETER: _system_variable,
            T.INTERVAL: _interval_operand,
            T.CASE: _case,
        }  # fmt: skip
        """The parsing rule for each token type that can start an operand."""

        _CALLS: ClassVar[dict[str, _Rule]] = {
            "ADDDATE": _date_add_arguments,
            "CAST": _cast,
            "CHAR": _char_arguments,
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
            "TIMESTAMPADD": _timestamp_arguments,
            "TIMESTAMPDIFF": _timestamp_arguments,
            "TRIM": _trim,
        }
        """The parsing rules for functions with special argument syntax, keyed by function name."""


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

    # A chain such as `1 + 1 + 1` deepens the tree without nesting. Only a long statement can be too deep.
    if len(statement.tokens) > MAX_DEPTH:
        _check_depth(query)
    return query


def _check_depth(query: exp.Expression) -> None:
    """Raise error 1436 if the tree is deeper than `MAX_DEPTH`. The walk is breadth-first, not recursive."""
    level: list[exp.Expr] = [query]
    for _ in range(MAX_DEPTH):
        level = [child for node in level for child in node.iter_expressions()]
        if not level:
            return
    raise nesting_error()


def constant_bytes(node: exp.Expression) -> bytes:
    """Return the bytes of a hexadecimal or bit literal, padded on the left to whole bytes."""
    digits = str(node.this)
    if isinstance(node, exp.BitString):
        byte_count = (len(digits) + 7) // 8
        return int(digits or "0", 2).to_bytes(byte_count)

    if len(digits) % 2:
        digits = f"0{digits}"
    return bytes.fromhex(digits)


def nesting_error() -> SqlError:
    """Return error 1436, for a statement that is nested too deeply."""
    return SqlError(
        "Thread stack overrun: the statement is nested too deeply", code=ErrorCode.STACK_OVERRUN_NEED_MORE
    )


def _too_long(max_items: int) -> SqlError:
    return SqlError(
        f"The list exceeds the limit of {max_items} items; shorten it", code=ErrorCode.CAPACITY_EXCEEDED
    )


def _decoding_error(introducer: str, undecoded: bytes) -> SqlError:
    """Return the error for a literal whose bytes ``undecoded`` start with an invalid character."""
    if introducer == "_latin1":
        return unsupported("_latin1 with non-ASCII characters", by="MySQL")

    excerpt = undecoded[:6].hex().upper()
    if len(undecoded) > 6:
        excerpt += "..."

    character_set = "utf8mb3" if introducer == "_utf8" else introducer.removeprefix("_")
    message = f"Invalid {character_set} character string: '{excerpt}'"
    return SqlError(message, code=ErrorCode.INVALID_CHARACTER_STRING)


def _locate(literal: _Node, token: Token) -> _Node:
    """Record where ``literal`` is in the text, so that the statement cache can replace its value."""
    if token.start < MAX_CACHED_CHARACTERS:
        literal.meta[LITERAL_START] = token.start
    return literal


def _data_type(kind: exp.DType) -> exp.DataType:
    return exp.DataType(this=kind, nested=False)


def _has_order_or_limit(query: _Node) -> bool:
    return any(map(query.args.get, ("order", "limit", "offset")))


def _is_unnamed_subquery(table: _Node) -> bool:
    return isinstance(table, exp.Subquery) and not table.alias


def _add_joins(table: _Node, joins: list[exp.Join]) -> None:
    if joins:
        existing = table.args.get("joins") or []
        table.set("joins", [*existing, *joins])
