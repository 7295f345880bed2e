"""The registry of MySQL's functions. A call of an unregistered function is an error.

The `function` decorator registers the code that translates a call into DuckDB SQL. If that SQL needs a Python
function for each row, `python_code.in_python` registers it. The result type is declared separately from the
translation, either as a fixed type or as a rule over the arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from sqlglot import exp

from z4sql.mysql.binder.expression_types import NULL, Types
from z4sql.mysql.errors import UnknownFunction, Unsupported, unsupported
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.python_code import load_function_modules
from z4sql.mysql.lowering.tree import Node, Operand, constant, sql
from z4sql.mysql.lowering.typed import Typed
from z4sql.mysql.values.signatures import SIGNATURES, Signature
from z4sql.mysql.values.types import SqlType

Arguments: TypeAlias = Sequence[exp.Expression]
TypeRule: TypeAlias = "SqlType | Callable[[Types, Arguments], SqlType]"
FunctionHandler = Callable[[Lowering, Arguments], "Node | Typed"]
Reader = Callable[[Typed], Operand]

F = TypeVar("F", bound=FunctionHandler)
W = TypeVar("W", bound=Callable[..., "Node | Typed"])


@dataclass(slots=True, frozen=True)
class Function:
    """A registered MySQL function, with its result type and its translation for DuckDB.

    ``lower`` translates a call. It is None if z4 does not implement the function, or if the function has
    special syntax and is translated elsewhere.
    """

    signature: Signature
    result_type: TypeRule = NULL
    lower: FunctionHandler | None = None
    is_deterministic: bool = True
    """Whether the function is deterministic and has no side effects."""
    instead: str = ""
    """For an unimplemented function, the alternative that the error message suggests."""


_functions: dict[str, Function] = {}


def function(names: str, result_type: TypeRule, *, is_deterministic: bool = True) -> Callable[[F], F]:
    """Return a decorator that registers the translation of MySQL functions into DuckDB SQL.

    Args:
        names: The function names, separated by spaces. Each must be listed in ``values/signatures.txt``.
        result_type: The result type, or a rule that derives it from the arguments.
        is_deterministic: Whether the functions are deterministic and have no side effects.
    """

    def register(handler: F) -> F:
        declare(names, result_type, is_deterministic=is_deterministic, lower=handler)
        return handler

    return register


def over_values(names: str, result_type: TypeRule, *readers: Reader) -> Callable[[W], W]:
    """Return a decorator that registers a translation of the space-separated MySQL functions ``names``.

    Unlike with `function`, the decorated function receives its arguments already translated for DuckDB. Each
    argument is converted by the matching item of ``readers`` and passed positionally.
    """

    def register(write: W) -> W:
        def handler(lowering: Lowering, arguments: Arguments) -> Node | Typed:
            values = map(lowering.expression, arguments)
            return write(*(reader(value) for reader, value in zip(readers, values, strict=False)))

        declare(names, result_type, lower=handler)
        return write

    return register


def formula(names: str, result_type: TypeRule, pattern: str, *readers: Reader) -> None:
    """Register MySQL functions that translate to the single SQL expression ``pattern``.

    Each argument is converted by the matching item of ``readers`` and fills a placeholder, as in `tree.sql`.
    Omitted arguments are NULL.
    """

    @over_values(names, result_type, *readers)
    def written(*operands: Operand) -> Node:
        return sql(pattern, *operands, *[constant(None)] * (len(readers) - len(operands)))


def declare(
    names: str,
    result_type: TypeRule = NULL,
    *,
    is_deterministic: bool = True,
    lower: FunctionHandler | None = None,
) -> None:
    """Register the space-separated functions ``names`` with a result type and the translator ``lower``.

    Omit ``result_type`` and ``lower`` for a function with special syntax, which the parser represents by a
    dedicated node.
    """
    for name in names.split():
        _functions[name] = Function(SIGNATURES[name], result_type, lower, is_deterministic)


def declare_unsupported(names: str, instead: str = "") -> None:
    """Register MySQL functions that z4 does not implement, so that calling one raises error 1235.

    ``names`` is separated by spaces, and ``instead`` is an alternative to suggest in the error message.
    """
    for name in names.split():
        _functions[name] = Function(SIGNATURES[name], instead=instead)


def find_function(name: str) -> Function | None:
    """Return the registered function with this name, ignoring case, or None if it is unknown."""
    return all_functions().get(name.upper())


def all_functions() -> Mapping[str, Function]:
    """Return all registered SQL functions, keyed by upper-case name."""
    load_function_modules()
    return _functions


def _type_of_call(types: Types, node: exp.Expression) -> SqlType:
    found = find_function(node.name)
    rule = NULL if found is None else found.result_type
    return rule if isinstance(rule, SqlType) else rule(types, node.expressions)


@lowers(exp.Anonymous, exp.AnonymousAggFunc, result_type=_type_of_call, reads="this expressions")
def _lower_call(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    found = find_function(node.name)
    if found is None:
        raise UnknownFunction(f"FUNCTION {lowering.context.database or 'z4'}.{node.name} does not exist")
    if found.lower is None:
        unsupported_error = unsupported(f"{found.signature.name}()")
        raise Unsupported(f"{unsupported_error}: {found.instead}") if found.instead else unsupported_error
    lowering.is_deterministic = lowering.is_deterministic and found.is_deterministic
    return found.lower(lowering, node.expressions)
