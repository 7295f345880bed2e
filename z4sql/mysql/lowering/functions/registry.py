"""The registry of MySQL's functions. A call of an unregistered function is an error.

The `function` decorator registers the code that translates a call into DuckDB SQL. If that SQL needs a Python
function for each row, `python_code.in_python` registers it. The result type is declared separately from the
translation, either as a fixed type or as a rule over the arguments.

There are three ways to register a translation. Prefer the first one that is sufficient:

- `formula`, if the function is one SQL pattern, whatever the types of its arguments are.
- `over_values`, if the SQL depends on the translated arguments, for example on their types.
- `function`, if the translation needs the syntax trees of the arguments or the state of the statement.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from sqlglot import exp

from z4sql.mysql.binder.expression_types import NULL, Types
from z4sql.mysql.errors import UnknownFunction, Unsupported, unsupported
from z4sql.mysql.lowering.expressions import Lowering, lowers
from z4sql.mysql.lowering.functions.python_code import load_function_modules
from z4sql.mysql.lowering.tree import Node, Operand, constant, sql
from z4sql.mysql.lowering.typed import Typed
from z4sql.mysql.values.signatures import SIGNATURES, Signature
from z4sql.mysql.values.types import SqlType

type Arguments = Sequence[exp.Expression]
type TypeRule = SqlType | Callable[[Types, Arguments], SqlType]
FunctionHandler = Callable[[Lowering, Arguments], "Node | Typed"]
Reader = Callable[[Typed], Operand]
"""A conversion of one translated argument, such as `typed.as_text` or `typed.integer`."""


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


def function[F: FunctionHandler](
    names: str, result_type: TypeRule, *, is_deterministic: bool = True
) -> Callable[[F], F]:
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


def over_values[W: Callable[..., Node | Typed]](
    names: str, result_type: TypeRule, *readers: Reader
) -> Callable[[W], W]:
    """Return a decorator that registers a translation of the space-separated MySQL functions ``names``.

    Unlike with `function`, the decorated function receives its arguments already translated for DuckDB. Each
    argument is converted by the matching item of ``readers`` and passed positionally.
    """

    def register(translate: W) -> W:
        def handler(lowering: Lowering, arguments: Arguments) -> Node | Typed:
            # A call that omits optional arguments has fewer values than there are readers.
            values = map(lowering.expression, arguments)
            operands = (reader(value) for reader, value in zip(readers, values, strict=False))
            return translate(*operands)

        declare(names, result_type, lower=handler)
        return translate

    return register


def formula(names: str, result_type: TypeRule, pattern: str, *readers: Reader) -> None:
    """Register MySQL functions that translate to the single SQL expression ``pattern``.

    Each argument is converted by the matching item of ``readers`` and fills a placeholder, as in `tree.sql`.
    Omitted arguments are NULL.
    """

    @over_values(names, result_type, *readers)
    def fill_pattern(*operands: Operand) -> Node:
        omitted = [constant(None)] * (len(readers) - len(operands))
        return sql(pattern, *operands, *omitted)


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
    called = find_function(node.name)
    if called is None:
        return NULL  # `_lower_call` reports the error.

    rule = called.result_type
    return rule if isinstance(rule, SqlType) else rule(types, node.expressions)


@lowers(exp.Anonymous, exp.AnonymousAggFunc, result_type=_type_of_call, reads="this expressions")
def _lower_call(lowering: Lowering, node: exp.Expression) -> Node | Typed:
    """Translate ``name(argument, ...)`` with the translation that is registered for that name."""
    called = find_function(node.name)
    if called is None:
        database = lowering.context.database or "z4"
        raise UnknownFunction(f"FUNCTION {database}.{node.name} does not exist")

    if called.lower is None:
        error = unsupported(f"{called.signature.name}()")
        if called.instead:
            raise Unsupported(f"{error}: {called.instead}")
        raise error

    if not called.is_deterministic:
        lowering.is_deterministic = False
    return called.lower(lowering, node.expressions)
