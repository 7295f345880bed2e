"""The engine's SQL as a tree of small immutable nodes, printed once when the statement is complete.

How to write a lowering:

- An expression is `sql`, a pattern with operands: ``sql("strftime({}, {})", moment, constant(form))``.
  ``{}`` takes the operands in turn, ``{0}`` by number, also several times. An operand is a node, a `Typed`,
  or a number of the syntax: ``sql("{}::decimal(38,{})", value, scale)``.
- Write no parentheses for the sake of precedence: an operand that needs them gets them.
- Use an operand as often as you like: one that is large, or calls Python, is worked out once all the same.
- **A value never goes into a pattern**, nor does any text that a client sent. Values are `constant`, which
  quotes them; names of columns are `Column`. A ``str`` operand is printed as it is: for words of the
  program's own, such as a type.
- Any number of operands: ``call("coalesce", *values)``, ``joined(" and ", conditions)``, ``listed(columns)``.
- A constant is asked of the value (``value.constant``), never read out of printed text. Nodes compare and
  hash by what they say: ``left.node == right.node`` tells whether two expressions are the same.
- Parts of a statement that are no expressions (``from``, ``order by``) are `clause`: as `sql`, but without
  parentheses.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from functools import cache, partial
from itertools import chain
from operator import is_
from pathlib import Path
from typing import Final, NamedTuple, Protocol, TypeAlias

INT_MAX: Final = 2**63 - 1
UINT_MAX: Final = 2**64 - 1

Value: TypeAlias = str | int | float | Decimal | bytes | date | None
"""What a constant can hold; a datetime is a date, a bool an int."""


class _HasNode(Protocol):
    @property
    def node(self) -> Node: ...


Operand: TypeAlias = "Node | _HasNode | str | int"
Operands: TypeAlias = "tuple[Node | str | int, ...]"


class Weight(NamedTuple):
    """What it costs to write a node twice. ``size``: in words and symbols, once macros are expanded."""

    size: int = 1
    calls_python: bool = False
    has_query: bool = False

    @property
    def is_heavy(self) -> bool:
        return self.calls_python or self.size > _REPEATED_SIZE_MAX


_REPEATED_SIZE_MAX: Final = 60
_REPEATED_CONSTANT_BYTES_MAX: Final = 64 << 10


class Node:
    """``str(node)`` is its text for the engine. ``operands``: what it is made of."""

    __slots__ = ("_text", "_weight")

    operands: Operands = ()
    is_atom: bool = True
    """Whether it can stand beside any operator without parentheses."""

    def __str__(self) -> str:
        if not hasattr(self, "_text"):
            self._text = self._printed()
        return self._text

    def __repr__(self) -> str:
        return f"<{self}>"

    def __format__(self, _: str) -> str:
        return _as_atom(self)

    @property
    def weight(self) -> Weight:
        if not hasattr(self, "_weight"):
            self._weight = self._weighed()
        return self._weight

    def walk(self) -> Iterator[Node]:
        """This node and all below it."""
        yield self
        for operand in self.operands:
            if isinstance(operand, Node):
                yield from operand.walk()

    def is_made_by(self, pattern: str) -> bool:
        """Whether this is a `clause`, or an expression, of that pattern."""
        return isinstance(self, Template) and self.pattern.text == pattern

    def rewritten(self, rule: Callable[[Node], Node]) -> Node:
        """This tree as ``rule`` makes each of its nodes, operands first."""
        return rule(self._with_each(lambda operand: operand.rewritten(rule)))

    def replaced(self, others: Mapping[int, Node]) -> Node:
        """This tree with other nodes in the places of some, which are told by their ids."""
        return others.get(id(self)) or self._with_each(lambda operand: operand.replaced(others))

    def _with_each(self, changed: Callable[[Node], Node]) -> Node:
        """The same with what ``changed`` makes of each operand."""
        operands = tuple([changed(each) if isinstance(each, Node) else each for each in self.operands])
        if all(map(is_, operands, self.operands)):
            return self
        return replace(self, operands=operands)  # type: ignore[type-var]  # what has operands is a dataclass

    def _printed(self) -> str:
        raise NotImplementedError

    def _weighed(self) -> Weight:
        return _sum_of(Weight(), self.operands, (1,) * len(self.operands))


def _sum_of(own: Weight, operands: Operands, uses: Sequence[int], *, names_heavy: bool = False) -> Weight:
    """``own`` and that of operands, as often as they will be printed; ``names_heavy``: heavy ones once."""
    size, calls_python, has_query = own
    for operand, count in zip(operands, uses, strict=True):
        if isinstance(operand, Node):
            weight = operand.weight
            size += weight.size if names_heavy and weight.is_heavy else weight.size * count
            calls_python |= weight.calls_python
            has_query |= weight.has_query
    return Weight(size, calls_python, has_query)


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Column(Node):
    """``relation``: its name in this query; empty for a column that is named alone."""

    relation: str
    name: str

    def _printed(self) -> str:
        return f"{named(self.relation)}.{named(self.name)}" if self.relation else named(self.name)


@dataclass(slots=True, eq=False, repr=False)
class Constant(Node):
    """A Python value. An int is 64 bits wide, with a sign where that is enough."""

    value: Value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Constant) and self._said == other._said

    def __hash__(self) -> int:
        return hash(self._said)

    @property
    def _said(self) -> tuple[type, str]:
        # 1, 1.0, True and Decimal("1.00") are equal in Python.
        return type(self.value), str(self.value)

    def _weighed(self) -> Weight:
        # A long string counts as heavy, so that it is not printed again for each use.
        is_long = isinstance(self.value, (str, bytes)) and len(self.value) > _REPEATED_CONSTANT_BYTES_MAX
        return Weight(_REPEATED_SIZE_MAX + 1 if is_long else 1)

    def _printed(self) -> str:
        match self.value:
            case None:
                return "null"
            case bool():
                return "true" if self.value else "false"
            case str():
                return quoted(self.value)
            case int():
                return _printed_int(self.value)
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


def _printed_int(value: int) -> str:
    # Left to itself the engine takes a small constant for 32 bits, and overflows.
    wide = "ubigint" if 0 <= value <= UINT_MAX else "decimal(38,0)"
    type_ = "bigint" if -INT_MAX - 1 <= value <= INT_MAX else wide
    return f"({value})::{type_}" if value < 0 else f"{value}::{type_}"


class _Function(Node):
    """Syntax that may use its operands several times: those that are heavy are then named by a lambda."""

    __slots__ = ()

    @property
    def _shape(self) -> Shape:
        raise NotImplementedError

    def _written(self, operands: Sequence[Node | str | int]) -> str:
        """The text with these operands."""
        raise NotImplementedError

    def _weighed(self) -> Weight:
        shape = self._shape
        own = Weight(shape.size, shape.calls_python, shape.has_query)
        return _sum_of(own, self.operands, shape.uses, names_heavy=shape.repeats)

    def _printed(self) -> str:
        shape, operands = self._shape, self.operands
        if not shape.repeats or not any(map(_is_heavy, operands, shape.uses)):
            return self._written(operands)
        # A lambda may not have a query in it, but may be given what one finds.
        bound = [
            at
            for at, (each, uses) in enumerate(zip(operands, shape.uses, strict=True))
            if _is_heavy(each, uses) or (isinstance(each, Node) and each.weight.has_query)
        ]
        named_operands = list(operands)
        for place, at in enumerate(bound, 1):
            named_operands[at] = f"it_[{place}]"
        given = ", ".join(str(operands[at]) for at in bound)
        return f"list_transform([row({given})], lambda it_: {self._written(named_operands)})[1]"


def _is_heavy(operand: Node | str | int, uses: int) -> bool:
    return uses > 1 and isinstance(operand, Node) and operand.weight.is_heavy


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Call(_Function):
    """A function of the engine, or a macro."""

    name: str
    operands: Operands

    @property
    def _shape(self) -> Shape:
        return call_shape(self.name, len(self.operands))

    def _written(self, operands: Sequence[Node | str | int]) -> str:
        return f"{self.name}({', '.join(map(str, operands))})"


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Joined(Node):
    """Any number of operands with ``separator`` between them."""

    separator: str
    operands: Operands

    is_atom = False

    def _printed(self) -> str:
        texts = self.operands if self.separator == ", " else map(_as_atom, self.operands)
        return self.separator.join(map(str, texts))


@dataclass(slots=True, unsafe_hash=True, repr=False)
class Template(_Function):
    """Syntax with operands in it."""

    pattern: Pattern
    operands: Operands

    @property
    def is_atom(self) -> bool:  # type: ignore[override]
        return self.pattern.is_atom

    @property
    def _shape(self) -> Shape:
        return self.pattern.shape

    def _written(self, operands: Sequence[Node | str | int]) -> str:
        parts = [self.pattern.start]
        for at, is_enclosed, behind in self.pattern.places:
            operand = operands[at]
            parts += [str(operand) if is_enclosed else _as_atom(operand), behind]
        return "".join(parts)


def _as_atom(operand: Node | str | int) -> str:
    text = str(operand)
    return f"({text})" if isinstance(operand, Node) and not operand.is_atom else text


class Pattern:
    """What a template is before it has operands; there is one object for each text.

    ``places``: for each operand its number, whether brackets or commas enclose it, the text behind it.
    ``function``: of a pattern that is nothing but a call with operands, its name.
    """

    __slots__ = ("function", "is_atom", "places", "shape", "start", "text")

    def __init__(self, text: str, *, is_clause: bool) -> None:
        self.text = text
        self.start, *rest = _PLACE.split(text)
        numbers = [int(number or at) for at, number in enumerate(rest[::2])]
        self.places = tuple(
            (number, is_clause or _is_enclosed(before, behind), behind)
            for number, before, behind in zip(numbers, [self.start, *rest[1::2]], rest[1::2], strict=False)
        )
        self.is_atom = is_clause or _is_atom(text)
        operands = [f"operand_{number}_" for number in range(1 + max(numbers, default=-1))]
        # Operands side by side are words of their own.
        words = self.start + "".join(f" {operands[number]} {behind}" for number, _, behind in self.places)
        self.shape = _shape_of(words, operands, _macros())
        if is_clause or _AGGREGATE.search(text):
            self.shape = self.shape._replace(repeats=False)
        call_ = None if is_clause else _CALL.fullmatch(text)
        self.function = "" if call_ is None else call_[1]


_PLACE: Final = re.compile(r"\{(\d*)\}")
_CALL: Final = re.compile(r"(\w+)\(\{\}(?:, *\{\})*\)")


def _is_enclosed(before: str, behind: str) -> bool:
    return before.rstrip()[-1:] in ("(", ",", "[") and behind.lstrip()[:1] in (")", ",", "]")


_QUOTED_TEXT: Final = re.compile(r"'(?:[^']|'')*'")
_SINGLE: Final = re.compile(r"(?:\w+|\{\d*\}|case (?:(?! end\b).)*? end)(?:::\w+(?:\([\d,{}]*\))?)*")
"""A word, an operand or one CASE, perhaps with casts behind it."""


def _is_atom(text: str) -> bool:
    """Whether a pattern stays one thing beside any operator: a word, call or parentheses, perhaps cast."""
    text = _QUOTED_TEXT.sub("''", text)
    if _SINGLE.fullmatch(text):
        return True
    depth = 0
    for at, character in enumerate(text):
        depth += {"(": 1, ")": -1}.get(character, 0)
        if character == ")" and not depth:
            head, tail = text.partition("(")[0], text[at + 1 :]
            return (not head or head.isidentifier()) and bool(_SINGLE.fullmatch("x" + tail))
    return False


_expression: Final = cache(partial(Pattern, is_clause=False))
_clause: Final = cache(partial(Pattern, is_clause=True))


def sql(pattern: str, *operands: Operand) -> Node:
    """An expression; see the rules at the top."""
    known, nodes = _expression(pattern), _nodes(operands)
    return Call(known.function, nodes) if known.function else Template(known, nodes)


def clause(pattern: str, *operands: Operand) -> Node:
    """A part of a statement that is no expression."""
    return Template(_clause(pattern), _nodes(operands))


def call(name: str, *operands: Operand) -> Node:
    """A call of a function of the engine."""
    return Call(name, _nodes(operands))


def joined(separator: str, operands: Iterable[Operand]) -> Node:
    """Operands with an operator between them, as ``" and "``."""
    return Joined(separator, _nodes(operands))


def listed(operands: Iterable[Operand]) -> Node:
    """Operands with commas between them."""
    return Joined(", ", _nodes(operands))


def constant(value: Value) -> Node:
    return Constant(value)


def _nodes(operands: Iterable[Operand]) -> Operands:
    return tuple([each if isinstance(each, (Node, str, int)) else each.node for each in operands])


def quoted(value: str) -> str:
    """A text constant for the engine."""
    return "'" + value.replace("'", "''") + "'"


def named(identifier: str) -> str:
    """A quoted identifier for the engine."""
    return '"' + identifier.replace('"', '""') + '"'


MACROS: Final = Path(__file__).with_name("macros.sql").read_text()
"""What the engine knows besides its own functions."""
_DEFINITION: Final = re.compile(r"create or replace macro (\w+)\(([^)]*)\) as (.*);$", re.MULTILINE)
_TOKEN: Final = re.compile(
    r"'(?>(?:[^']|'')*)'|\"(?>(?:[^\"]|\"\")*)\"|(?P<open>\w*\()|(?P<close>\))|(?P<comma>,)|\w+|\S"
)
_AGGREGATE: Final = re.compile(
    r"\b(?:any_value|arg_m\w+|avg|bool_\w+|count|first|grouping|json_group\w+|list|max|min|string_agg|sum)\("
    r"|\bover\b"
)
"""What must see its argument for each row: no lambda can name that argument."""


SIZE_MAX: Final = 150_000
"""In words and symbols: what the engine takes in within a second or two. It counts none of the memory that
macros take, and cannot be interrupted while it expands them."""


class Shape(NamedTuple):
    """Syntax with holes for operands.

    ``size``: in words and symbols without the operands, once macros are expanded.
    ``uses``: how often each operand then stands there.
    """

    size: int
    uses: tuple[int, ...]
    repeats: bool
    calls_python: bool
    has_query: bool


@cache
def call_shape(name: str, count: int) -> Shape:
    """Of the function or macro ``name`` with ``count`` arguments."""
    macro = _macros().get(name)
    if macro is not None and len(macro.uses) == count:
        return macro
    return Shape(2 + count, (1,) * count, False, name.startswith("my_") and macro is None, False)


@cache
def _macros() -> Mapping[str, Shape]:
    found: dict[str, Shape] = {}
    for name, listed_, body in _DEFINITION.findall(MACROS):
        # Macros stand before those that use them.
        found[name] = _shape_of(body, [one.strip() for one in listed_.split(",")], found)
    return found


def _shape_of(text: str, operands: Sequence[str], macros: Mapping[str, Shape]) -> Shape:
    """Of syntax in which ``operands`` are the words that stand for what it is given."""
    words = _words(text, macros)
    uses = tuple([words[one] for one in operands])
    # All functions of our own that are no macros are written in Python.
    called = re.findall(r"\bmy_\w+(?=\()", text)
    calls_python = any(name not in macros or macros[name].calls_python for name in called)
    return Shape(words.total() - sum(uses), uses, max(uses, default=0) > 1, calls_python, "select " in text)


def _words(text: str, macros: Mapping[str, Shape]) -> Counter[str]:
    """How often each word and symbol stands there once macros are expanded, whose own count as their name."""
    names: list[str] = [""]
    found: list[list[Counter[str]]] = [[Counter()]]
    for token in _TOKEN.finditer(text):
        match token.lastgroup:
            case "open":
                names.append(token[0][:-1])
                found.append([Counter()])
            case "close" if len(names) > 1:
                name, arguments = names.pop(), found.pop()
                shape, uses = macros.get(name), (1,) * len(arguments)
                if shape is not None and len(shape.uses) == len(arguments):
                    uses = shape.uses
                    found[-1][-1][name] += shape.size
                elif name:
                    found[-1][-1][name] += 1
                for argument, times in zip(arguments, uses, strict=True):
                    for word, count in argument.items():
                        found[-1][-1][word] += count * times
            case "comma":
                found[-1].append(Counter())
            case _:
                found[-1][-1][token[0]] += 1
    return sum(chain.from_iterable(found), Counter())
