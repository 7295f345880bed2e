"""MySQL's functions, one row each. What nobody registered is refused, never guessed.

A domain registers what it has: `function` stands above the code that writes a call for the engine, and
`in_python`, of `python_code`, above what the engine then calls for each row. What type a call gives is said
apart from how it is written: as a type, or as a rule over the arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from sqlglot import exp

from z4sql.sql.binder.expression_types import NULL, Types
from z4sql.sql.errors import UnknownFunction, Unsupported, unsupported
from z4sql.sql.lowering.expressions import Lowering, lowers
from z4sql.sql.lowering.functions.python_code import load_domains
from z4sql.sql.lowering.tree import Node, Operand, constant, sql
from z4sql.sql.lowering.typed import Typed
from z4sql.sql.values.signatures import SIGNATURES, Signature
from z4sql.sql.values.types import SqlType

Arguments: TypeAlias = Sequence[exp.Expression]
Gives: TypeAlias = "SqlType | Callable[[Types, Arguments], SqlType]"
FunctionHandler = Callable[[Lowering, Arguments], "Node | Typed"]
Reader = Callable[[Typed], Operand]

F = TypeVar("F", bound=FunctionHandler)
W = TypeVar("W", bound=Callable[..., "Node | Typed"])


@dataclass(slots=True, frozen=True)
class Function:
    """The implementation of a function. ``lower`` is None if it is absent or has a special syntax."""

    signature: Signature
    gives: Gives = NULL
    lower: FunctionHandler | None = None
    is_steady: bool = True
    """Whether it gives the same for the same row, and does nothing else."""
    instead: str = ""
    """What does the same, where the function is absent."""


_functions: dict[str, Function] = {}


def function(names: str, gives: Gives, *, is_steady: bool = True) -> Callable[[F], F]:
    """Register what writes the calls of functions for the engine.

    ``names`` are separated by spaces. Each must be listed in ``values/signatures.txt``.
    """

    def register(handler: F) -> F:
        declare(names, gives, is_steady=is_steady, lower=handler)
        return handler

    return register


def over_values(names: str, gives: Gives, *readers: Reader) -> Callable[[W], W]:
    """As `function`, of what needs the values of the arguments alone. ``readers``: as what each is read."""

    def register(write: W) -> W:
        def handler(lowering: Lowering, arguments: Arguments) -> Node | Typed:
            values = map(lowering.expression, arguments)
            return write(*(reader(value) for reader, value in zip(readers, values, strict=False)))

        declare(names, gives, lower=handler)
        return write

    return register


def formula(names: str, gives: Gives, pattern: str, *readers: Reader) -> None:
    """As `over_values`, of one expression as `tree.sql` reads it. Arguments that are left out are NULL."""

    @over_values(names, gives, *readers)
    def written(*operands: Operand) -> Node:
        return sql(pattern, *operands, *[constant(None)] * (len(readers) - len(operands)))


def declare(
    names: str, gives: Gives = NULL, *, is_steady: bool = True, lower: FunctionHandler | None = None
) -> None:
    """Register functions; without ``gives`` and ``lower`` those whose syntax the parser has a node for."""
    for name in names.split():
        _functions[name] = Function(SIGNATURES[name], gives, lower, is_steady)


def absent(names: str, instead: str = "") -> None:
    """Register functions that MySQL has and that are not built here; ``instead``: what does the same."""
    for name in names.split():
        _functions[name] = Function(SIGNATURES[name], instead=instead)


def named(name: str) -> Function | None:
    """The function of that name, in whatever case; None where MySQL has none."""
    return every_function().get(name.upper())


def every_function() -> Mapping[str, Function]:
    """All of them, by name in upper case."""
    load_domains()
    return _functions


def _type_of_call(types: Types, node: exp.Expression) -> SqlType:
    found = named(node.name)
    rule = NULL if found is None else found.gives
    return rule if isinstance(rule, SqlType) else rule(types, node.expressions)


@lowers(exp.Anonymous, exp.AnonymousAggFunc, gives=_type_of_call, reads="this expressions")
def _called(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    found = named(node.name)
    if found is None:
        raise UnknownFunction(f"FUNCTION {lowering.context.database or 'z4'}.{node.name} does not exist")
    if found.lower is None:
        refused = unsupported(f"{found.signature.name}()")
        raise Unsupported(f"{refused}: {found.instead}") if found.instead else refused
    lowering.steady = lowering.steady and found.is_steady
    return found.lower(lowering, node.expressions)
