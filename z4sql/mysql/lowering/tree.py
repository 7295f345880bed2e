"""Represents DuckDB SQL as a tree of small immutable nodes, which is printed once it is complete.

Follow these rules when generating SQL:

- Build an expression with `sql` from a pattern and operands, as in ``sql("strftime({}, {})", moment,
  constant(form))``. Each ``{}`` takes the next operand, and ``{0}`` takes one by index and may be repeated.
  An operand is a node, a `Typed`, or an integer that is part of the syntax, as in ``sql("{}::decimal(38,{})",
  value, scale)``.
- Name the placeholders of a long pattern, as in ``sql("{size} < 0", size=size)``.
- Do not add parentheses for precedence. Operands are parenthesized automatically.
- Repeat an operand freely. One that is large or calls Python is still evaluated only once.
- **Never put a value or any client-supplied string into a pattern.** Use `constant` for values and `Column`
  for column names, which quote them. A ``str`` operand is printed verbatim, so use it only for fixed keywords
  such as type names.
- For a variable number of operands, use ``call("coalesce", *values)``, ``join_operands(" and ", conditions)``
  or ``comma_list(columns)``.
- Read a constant from ``value.constant``, never from the printed SQL. Nodes compare and hash structurally, so
  ``left.node == right.node`` tests whether two expressions are the same.
- Build parts of a statement that are not expressions (``from``, ``order by``) with `clause`, which works like
  `sql` but adds no parentheses.
- Build each call of an aggregate or window function with `aggregate`, which works like `clause`.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from functools import cache, partial
from operator import is_
from pathlib import Path
from typing import Final, NamedTuple, Protocol
from zlib import crc32

MAX_INT64: Final = 2**63 - 1
MAX_UINT64: Final = 2**64 - 1

type Value = str | int | float | Decimal | bytes | date | None
"""The types that a constant can hold. Subclasses such as datetime and bool are included."""


class _HasNode(Protocol):
    @property
    def node(self) -> Node: ...


type Operand = Node | _HasNode | str | int
type Operands = tuple[Node | str | int, ...]


class Weight(NamedTuple):
    """The estimated cost of repeating a node in the generated SQL.

    Attributes:
        size: The number of tokens after macro expansion.
        calls_python: Whether the node calls a Python function.
        has_query: Whether the node contains a subquery.
        has_aggregate: Whether the node contains a call of an aggregate or window function.
    """

    size: int = 1
    calls_python: bool = False
    has_query: bool = False
    has_aggregate: bool = False

    @property
    def is_heavy(self) -> bool:
        """Whether the node is expensive enough that it should be evaluated once rather than repeated."""
        return self.calls_python or self.size > _MAX_REPEATED_SIZE


_MAX_REPEATED_SIZE: Final = 60
_MAX_REPEATED_CONSTANT_BYTES: Final = 64 << 10


class Node:
    """A fragment of DuckDB SQL. ``str(node)`` returns the SQL, and ``operands`` holds its children."""

    __slots__ = ("_text", "_weight")

    operands: Operands = ()
    is_atom: bool = True
    """Whether the node can be an operand of any operator without parentheses."""

    def __str__(self) -> str:
        if not hasattr(self, "_text"):
            self._text = self._render()
        return self._text

    def __repr__(self) -> str:
        return f"<{self}>"

    def __format__(self, _: str) -> str:
        return _as_atom(self)

    @property
    def weight(self) -> Weight:
        if not hasattr(self, "_weight"):
            self._weight = self._compute_weight()
        return self._weight

    def walk(self) -> Iterator[Node]:
        """Yield this node and all its descendants, in preorder."""
        yield self
        for operand in self.operands:
            if isinstance(operand, Node):
                yield from operand.walk()

    def is_from_pattern(self, pattern: str) -> bool:
        """Return whether this node is a `Template` that was created from ``pattern``."""
        return isinstance(self, Template) and self.pattern.text == pattern

    def rewritten(self, rule: Callable[[Node], Node]) -> Node:
        """Return this tree with ``rule`` applied to every node, children first."""
        return rule(self._with_each(lambda operand: operand.rewritten(rule)))

    def replaced(self, others: Mapping[int, Node]) -> Node:
        """Return this tree with some of its nodes replaced.

        ``others`` maps the ``id()`` of each node to replace to its replacement.
        """
        replacement = others.get(id(self))
        if replacement is not None:
            return replacement
        return self._with_each(lambda operand: operand.replaced(others))

    def _with_each(self, changed: Callable[[Node], Node]) -> Node:
        """Return a copy of this node with the function ``changed`` applied to each child.

        If the function alters no child, return the node itself.
        """
        operands = tuple([changed(each) if isinstance(each, Node) else each for each in self.operands])
        if all(map(is_, operands, self.operands, strict=True)):
            return self
        return replace(self, operands=operands)  # type: ignore[type-var]  # what has operands is a dataclass

    def _render(self) -> str:
        raise NotImplementedError

    def _compute_weight(self) -> Weight:
        each_once = (1,) * len(self.operands)
        return _sum_weights(Weight(), self.operands, each_once)


def _sum_weights(
    own: Weight, operands: Operands, uses: Sequence[int], *, names_heavy: bool = False
) -> Weight:
    """Return the total cost of a node, given its own cost ``own`` and its operands.

    Each operand's cost is multiplied by the number of times that it is used, as listed in ``uses``. If
    ``names_heavy`` is true, an expensive operand counts only once, because the SQL evaluates it once and
    refers to it by name.
    """
    size, calls_python, has_query, has_aggregate = own
    for operand, count in zip(operands, uses, strict=True):
        if isinstance(operand, Node):
            weight = operand.weight
            if names_heavy and weight.is_heavy:
                size += weight.size
            else:
                size += weight.size * count
            calls_python |= weight.calls_python
            has_query |= weight.has_query
            has_aggregate |= weight.has_aggregate
    return Weight(size, calls_python, has_query, has_aggregate)


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Column(Node):
    """A column reference. ``relation`` is the table's alias, or empty if the name is unqualified."""

    relation: str
    name: str

    def _render(self) -> str:
        name = quote_identifier(self.name)
        if not self.relation:
            return name
        return f"{quote_identifier(self.relation)}.{name}"


@dataclass(slots=True, eq=False, repr=False)
class Constant(Node):
    """A Python value as an SQL literal. An int becomes BIGINT if it fits, else UBIGINT or DECIMAL."""

    value: Value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Constant) and self._comparison_key == other._comparison_key

    def __hash__(self) -> int:
        return hash(self._comparison_key)

    @property
    def _comparison_key(self) -> tuple[type, str]:
        # 1, 1.0, True and Decimal("1.00") are equal in Python, but are different literals in SQL.
        return type(self.value), str(self.value)

    def _compute_weight(self) -> Weight:
        # A long string counts as heavy, so that it is not printed again for each use.
        is_long = isinstance(self.value, (str, bytes)) and len(self.value) > _MAX_REPEATED_CONSTANT_BYTES
        return Weight(_MAX_REPEATED_SIZE + 1 if is_long else 1)

    def _render(self) -> str:
        match self.value:
            case None:
                return "null"
            case bool():
                return "true" if self.value else "false"
            case str():
                return quoted(self.value)
            case int():
                return _format_int(self.value)
            case float():
                return f"({self.value!r}::double)"
            case Decimal():
                return f"({self.value:f})" if self.value.is_signed() else f"{self.value:f}"
            case bytes():
                return f"unhex('{self.value.hex()}')"
            case datetime():
                return f"(timestamp '{self.value.isoformat(' ')}')"
            case date():
                return f"(date '{self.value.isoformat()}')"


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Parameter(Node):
    """A string that each run supplies. Its value is hidden, so that the SQL suits every value."""

    name: str
    is_ascii: bool

    def _render(self) -> str:
        return f"${self.name}::varchar"


def _format_int(value: int) -> str:
    # Without a cast, DuckDB treats a small literal as a 32-bit integer, and arithmetic on it overflows.
    if -MAX_INT64 - 1 <= value <= MAX_INT64:
        type_ = "bigint"
    elif 0 <= value <= MAX_UINT64:
        type_ = "ubigint"
    else:
        type_ = "decimal(38,0)"

    # A cast binds more tightly than a minus sign.
    return f"({value})::{type_}" if value < 0 else f"{value}::{type_}"


class _Function(Node):
    """A node whose SQL may use an operand several times.

    An expensive operand is passed to a DuckDB lambda as an argument, so that it is evaluated only once. SQL
    has no other way to name a value within an expression. For example, ``f(x) + f(x)`` is printed as
    ``list_transform([row(f(x))], lambda it: it[1] + it[1])[1]``.
    """

    __slots__ = ()

    @property
    def _shape(self) -> Shape:
        raise NotImplementedError

    def _substitute(self, operands: Sequence[Node | str | int]) -> str:
        """Return the SQL of this node with ``operands`` substituted for its own."""
        raise NotImplementedError

    def _compute_weight(self) -> Weight:
        shape = self._shape
        own = Weight(shape.size, shape.calls_python, shape.has_query, shape.is_aggregate)
        return _sum_weights(own, self.operands, shape.uses, names_heavy=shape.repeats)

    def _render(self) -> str:
        shape = self._shape
        operands = self.operands
        if not shape.repeats or not any(map(_is_heavy_and_repeated, operands, shape.uses, strict=True)):
            return self._substitute(operands)

        # A lambda body cannot contain a subquery, so subqueries are passed in as arguments too.
        arguments = [
            operand
            for operand, uses in zip(operands, shape.uses, strict=True)
            if isinstance(operand, Node)
            and (_is_heavy_and_repeated(operand, uses) or operand.weight.has_query)
        ]
        with_lambda = pass_to_lambda(self, arguments)
        return self._substitute(operands) if with_lambda is None else str(with_lambda)


def pass_to_lambda(node: Node, arguments: Sequence[Node]) -> Node | None:
    """Rewrite ``node`` as the body of a lambda, so that each of its nodes ``arguments`` is evaluated once.

    Arguments are matched by object identity. Return None if the body would contain a subquery.
    """
    # DuckDB fails on a lambda whose body has an aggregate that contains another lambda. It computes every
    # aggregate before the expression around it anyway, so passing them as arguments changes no result.
    aggregates = _find_aggregates(node, skipped={id(argument) for argument in arguments})
    passed = list({id(each): each for each in (*arguments, *aggregates)}.values())

    # The arguments become the fields of a row. The variable for that row is named after their SQL, so that
    # equal expressions get equal nodes, and nested lambdas do not hide each other's variables.
    row = comma_list(passed)
    variable = f"it_{crc32(str(row).encode()):08x}"
    fields = {id(argument): sql("{}[{}]", variable, at) for at, argument in enumerate(passed, 1)}
    body = node.replaced(fields)

    if body.weight.has_query:
        return None
    return sql("list_transform([row({})], lambda {}: {})[1]", row, variable, body)


def _find_aggregates(node: Node, skipped: Set[int]) -> Iterator[Node]:
    """Yield the outermost aggregates below ``node``, outside the nodes whose ``id()`` is ``skipped``."""
    for operand in node.operands:
        if not isinstance(operand, Node) or not operand.weight.has_aggregate or id(operand) in skipped:
            continue
        if isinstance(operand, Template) and operand.pattern.shape.is_aggregate:
            yield operand
        else:
            yield from _find_aggregates(operand, skipped)


def _is_heavy_and_repeated(operand: Node | str | int, uses: int) -> bool:
    return uses > 1 and isinstance(operand, Node) and operand.weight.is_heavy


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Call(_Function):
    """A call of a DuckDB function or macro."""

    name: str
    operands: Operands

    @property
    def _shape(self) -> Shape:
        return call_shape(self.name, len(self.operands))

    def _substitute(self, operands: Sequence[Node | str | int]) -> str:
        return f"{self.name}({', '.join(map(str, operands))})"


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Joined(Node):
    """Any number of operands, joined by ``separator``."""

    separator: str
    operands: Operands

    is_atom = False

    def _render(self) -> str:
        # The items of a list need no parentheses, but the operands of an operator may.
        texts = self.operands if self.separator == ", " else map(_as_atom, self.operands)
        return self.separator.join(map(str, texts))


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Template(_Function):
    """An SQL pattern together with the operands that fill its placeholders."""

    pattern: Pattern
    operands: Operands

    @property
    def is_atom(self) -> bool:  # type: ignore[override]
        return self.pattern.is_atom

    @property
    def _shape(self) -> Shape:
        return self.pattern.shape

    def _substitute(self, operands: Sequence[Node | str | int]) -> str:
        parts = [self.pattern.start]
        for at, is_enclosed, trailing in self.pattern.placeholders:
            operand = operands[at]
            text = str(operand) if is_enclosed else _as_atom(operand)
            parts += [text, trailing]
        return "".join(parts)


def _as_atom(operand: Node | str | int) -> str:
    text = str(operand)
    return f"({text})" if isinstance(operand, Node) and not operand.is_atom else text


class _Placeholder(NamedTuple):
    """One ``{}`` or ``{0}`` of a pattern.

    Attributes:
        operand_index: The index of the operand that fills it.
        is_enclosed: Whether its operand needs no parentheses, for example because commas delimit it.
        trailing: The text that follows it, up to the next placeholder.
    """

    operand_index: int
    is_enclosed: bool
    trailing: str


class Pattern:
    """A parsed SQL template with ``{}`` placeholders for operands. Instances are cached by their text.

    Attributes:
        start: The text before the first placeholder.
        placeholders: The placeholders, each with the text that follows it.
        function: The function name if the whole template is one call such as ``f({}, {})``, and an empty
            string otherwise.
    """

    __slots__ = ("function", "is_atom", "placeholders", "shape", "start", "text")

    def __init__(self, text: str, *, is_clause: bool, is_aggregate: bool = False) -> None:
        self.text = text
        self.start, self.placeholders = _parse_pattern(text, is_clause=is_clause)
        self.is_atom = is_clause or _is_atom(text)

        self.shape = _compute_pattern_shape(self.start, self.placeholders)
        if is_clause:
            # Neither a clause nor an aggregate can be the body of a lambda.
            self.shape = self.shape._replace(repeats=False, is_aggregate=is_aggregate)

        whole_call = None if is_clause else _CALL.fullmatch(text)
        self.function = "" if whole_call is None else whole_call["name"]


_PLACEHOLDER: Final = re.compile(r"\{(\d*)\}")
_CALL: Final = re.compile(r"(?P<name>\w+)\(\{\}(?:, *\{\})*\)")


def _parse_pattern(text: str, *, is_clause: bool) -> tuple[str, tuple[_Placeholder, ...]]:
    """Return the text before the first placeholder of a pattern, and its placeholders."""
    # Texts and indexes alternate: "f({1}, {})" is split into ["f(", "1", ", ", "", ")"].
    pieces = _PLACEHOLDER.split(text)
    texts = pieces[::2]
    written_indexes = pieces[1::2]

    placeholders = []
    for position, written_index in enumerate(written_indexes):
        operand_index = int(written_index) if written_index else position
        before, after = texts[position], texts[position + 1]
        is_enclosed = is_clause or _is_enclosed(before, after)
        placeholders.append(_Placeholder(operand_index, is_enclosed, after))
    return texts[0], tuple(placeholders)


def _is_enclosed(before: str, after: str) -> bool:
    """Return whether brackets or commas delimit the placeholder between these two texts."""
    return before.rstrip().endswith(("(", ",", "[")) and after.lstrip().startswith((")", ",", "]"))


def _compute_pattern_shape(start: str, placeholders: Sequence[_Placeholder]) -> Shape:
    """Measure a pattern like the body of a macro, by inventing a parameter name for each operand."""
    last_index = max((placeholder.operand_index for placeholder in placeholders), default=-1)
    parameters = [f"operand_{index}_" for index in range(last_index + 1)]

    # Add spaces so that adjacent operands are counted as separate tokens.
    body = start
    for placeholder in placeholders:
        body += f" {parameters[placeholder.operand_index]} {placeholder.trailing}"
    return _compute_shape(body, parameters, _macros())


_QUOTED_TEXT: Final = re.compile(r"'(?:[^']|'')*'")
_SINGLE: Final = re.compile(r"(?:\w+|\{\d*\}|case (?:(?! end\b).)*? end)(?:::\w+(?:\([\d,{}]*\))?)*")
"""Pattern for a word, a placeholder or a single CASE expression, optionally followed by casts."""


def _is_atom(text: str) -> bool:
    """Return whether a pattern needs no parentheses when it is used as an operand.

    This is true of a word, a call or a parenthesized expression, optionally followed by casts.
    """
    # Parentheses within string literals must not count.
    text = _QUOTED_TEXT.sub("''", text)
    if _SINGLE.fullmatch(text):
        return True

    # Find the end of the first parenthesized part. Only a name may precede it, and only casts may follow it.
    depth = 0
    for at, character in enumerate(text):
        if character == "(":
            depth += 1
        elif character == ")":
            depth -= 1
            if depth == 0:
                name, _, _ = text.partition("(")
                if name and not name.isidentifier():
                    return False
                # "x" stands for the part so far.
                return _SINGLE.fullmatch("x" + text[at + 1 :]) is not None
    return False


_expression: Final = cache(partial(Pattern, is_clause=False))
_clause: Final = cache(partial(Pattern, is_clause=True))
_aggregate: Final = cache(partial(Pattern, is_clause=True, is_aggregate=True))


@cache
def _number_placeholders(pattern: str, names: tuple[str, ...]) -> str:
    """Replace each ``{name}`` in ``pattern`` with the position of that name among ``names``."""
    for position, name in enumerate(names):
        pattern = pattern.replace(f"{{{name}}}", f"{{{position}}}")
    return pattern


def sql(pattern: str, /, *operands: Operand, **named: Operand) -> Node:
    """Build a DuckDB expression by filling the ``{}`` placeholders of ``pattern`` with ``operands``.

    Operands are parenthesized as needed. A ``str`` operand is inserted without quoting, so wrap values in
    `constant`. The module docstring has the full rules.

    A long pattern names all of its placeholders instead, as in ``sql("{size} < 0", size=size)``.
    """
    if named:
        assert not operands, "a pattern has either named or positional placeholders"
        pattern = _number_placeholders(pattern, tuple(named))
        operands = tuple(named.values())

    parsed = _expression(pattern)
    nodes = _nodes(operands)
    if parsed.function:
        # `sql("f({})", x)` and `call("f", x)` must give equal nodes.
        return Call(parsed.function, nodes)
    return Template(parsed, nodes)


def clause(pattern: str, /, *operands: Operand, **named: Operand) -> Node:
    """Build a part of a statement, such as ORDER BY, by filling the placeholders of ``pattern``.

    Unlike `sql`, this never adds parentheses around the operands. Placeholders may be named as for `sql`.
    """
    if named:
        assert not operands, "a pattern has either named or positional placeholders"
        pattern = _number_placeholders(pattern, tuple(named))
        operands = tuple(named.values())

    return Template(_clause(pattern), _nodes(operands))


def aggregate(pattern: str, /, *operands: Operand) -> Node:
    """Build a call of an aggregate or window function. Like `clause`, this never adds parentheses."""
    return Template(_aggregate(pattern), _nodes(operands))


def call(name: str, *operands: Operand) -> Node:
    """Build a call of the DuckDB function or macro ``name``."""
    return Call(name, _nodes(operands))


def join_operands(separator: str, operands: Iterable[Operand]) -> Node:
    """Join ``operands`` with an SQL operator such as ``" and "``."""
    return Joined(separator, _nodes(operands))


def comma_list(operands: Iterable[Operand]) -> Node:
    """Join ``operands`` into a comma-separated SQL list."""
    return Joined(", ", _nodes(operands))


def constant(value: Value) -> Node:
    """Build an SQL literal for ``value``, with any necessary quoting."""
    return Constant(value)


def _nodes(operands: Iterable[Operand]) -> Operands:
    return tuple([each if isinstance(each, (Node, str, int)) else each.node for each in operands])


def quoted(value: str) -> str:
    """Return ``value`` as a quoted DuckDB string literal."""
    return "'" + value.replace("'", "''") + "'"


def quote_identifier(identifier: str) -> str:
    """Return ``identifier`` as a quoted DuckDB identifier."""
    return '"' + identifier.replace('"', '""') + '"'


MACROS: Final = Path(__file__).with_name("macros.sql").read_text()
"""The SQL script that defines z4's macros in DuckDB."""
_DEFINITION: Final = re.compile(r"create or replace macro (\w+)\(([^)]*)\) as (.*);$", re.MULTILINE)
_TOKEN: Final = re.compile(
    r"'(?:[^']|'')*+'|\"(?:[^\"]|\"\")*+\"|(?P<open>\w*\()|(?P<close>\))|(?P<comma>,)|\w+|\S"
)
"""The pattern for one token: a quoted text, ``name(`` or ``(``, ``)``, a comma, a word or another sign."""


MAX_SIZE: Final = 150_000
"""Maximum size of a statement in tokens, which DuckDB can prepare in one or two seconds.

The expansion of macros needs much time and memory, so a larger statement is rejected with a clear error.
"""


class Shape(NamedTuple):
    """The size and properties of an SQL pattern, function or macro, excluding its operands.

    Attributes:
        size: The number of tokens after macro expansion.
        uses: The number of times that each operand appears after macro expansion.
        repeats: Whether some operand appears more than once and could instead be evaluated once in a lambda.
        calls_python: Whether the SQL calls a Python function.
        has_query: Whether the SQL contains a subquery.
        is_aggregate: Whether the SQL is a call of an aggregate or window function.
    """

    size: int
    uses: tuple[int, ...]
    repeats: bool
    calls_python: bool
    has_query: bool
    is_aggregate: bool = False


@cache
def call_shape(name: str, count: int) -> Shape:
    """Return the expanded size and other cost properties of a call of ``name`` with ``count`` arguments.

    ``name`` is a DuckDB function or one of z4's macros.
    """
    macro = _macros().get(name)
    if macro is not None and len(macro.uses) == count:
        return macro

    # Every `my_` function that is not a macro is implemented in Python.
    calls_python = name.startswith("my_") and macro is None
    return Shape(size=2 + count, uses=(1,) * count, repeats=False, calls_python=calls_python, has_query=False)


@cache
def _macros() -> Mapping[str, Shape]:
    """Return the shape of each macro in ``macros.sql``, by its name."""
    shapes: dict[str, Shape] = {}
    for name, parameter_list, body in _DEFINITION.findall(MACROS):
        parameters = [parameter.strip() for parameter in parameter_list.split(",")]
        # Each macro is defined before the macros that use it.
        shapes[name] = _compute_shape(body, parameters, shapes)
    return shapes


def _compute_shape(text: str, parameters: Sequence[str], macros: Mapping[str, Shape]) -> Shape:
    """Compute the size and other cost properties of the SQL ``text`` after macro expansion.

    ``parameters`` lists the names that stand for operands in ``text``.
    """
    tokens = _count_tokens(text, macros)
    uses = tuple([tokens[parameter] for parameter in parameters])

    # Every `my_` function that is not a macro is implemented in Python.
    called = re.findall(r"\bmy_\w+(?=\()", text)
    calls_python = any(name not in macros or macros[name].calls_python for name in called)

    return Shape(
        size=tokens.total() - sum(uses),
        uses=uses,
        repeats=any(count > 1 for count in uses),
        calls_python=calls_python,
        has_query="select " in text,
    )


class _OpenCall(NamedTuple):
    """A call whose closing parenthesis has not been read yet. Plain parentheses have an empty name."""

    name: str
    arguments: list[Counter[str]]
    """The tokens of each argument so far. The last argument is the one that is being read."""


def _count_tokens(text: str, macros: Mapping[str, Shape]) -> Counter[str]:
    """Count the occurrences of each token in ``text`` after macro expansion.

    The tokens of a macro's body are counted under the macro's name. Parentheses and commas are not counted.
    """
    # The bottom of the stack collects the tokens outside all parentheses.
    stack = [_OpenCall("", [Counter()])]
    for token in _TOKEN.finditer(text):
        match token.lastgroup:
            case "open":
                name = token.group().removesuffix("(")
                stack.append(_OpenCall(name, [Counter()]))
            case "close" if len(stack) > 1:
                closed = stack.pop()
                stack[-1].arguments[-1].update(_expand_call(closed, macros))
            case "comma":
                stack[-1].arguments.append(Counter())
            case _:
                stack[-1].arguments[-1][token.group()] += 1

    tokens: Counter[str] = Counter()
    for open_call in stack:
        for argument in open_call.arguments:
            tokens.update(argument)
    return tokens


def _expand_call(closed: _OpenCall, macros: Mapping[str, Shape]) -> Counter[str]:
    """Count the tokens of a complete call. A macro repeats each argument as often as its body uses it."""
    name, arguments = closed
    tokens: Counter[str] = Counter()

    macro = macros.get(name)
    if macro is not None and len(macro.uses) == len(arguments):
        uses = macro.uses
        tokens[name] = macro.size
    else:
        uses = (1,) * len(arguments)
        if name:
            tokens[name] = 1

    for argument, times in zip(arguments, uses, strict=True):
        for token, count in argument.items():
            tokens[token] += count * times
    return tokens
