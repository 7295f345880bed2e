"""Proves from a function's source that it fails for every task.

A failed call is no such proof, because its task may be the cause, and a producer must not be able to stop
workers. If the source is missing or leaves any doubt, these functions report no mistake.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from types import FunctionType, MethodType
from typing import Any, Final

from z4sql.client.hook_checks import read_signature

_SETTING: Final = re.compile(r"(\w+\.)*[A-Z_][A-Z\d_]+|os\.(getenv|environ\.get)\(('\w*'(, )?)+\)")
_LOG_CALL: Final = re.compile(r"print|.+\.(debug|info|warning|error|exception)")
_SIGNATURE_DRIVEN: Final = ("fast_depends.", "pydantic.")
"""The packages whose decorators select the parameters to supply from the signature alone."""
_SEQUENTIAL: Final = (ast.Expr, ast.Return, ast.Assign, ast.AnnAssign, ast.Await, ast.With, ast.AsyncWith)


def is_yield_unreachable(function: Any) -> bool:
    """Return True if the generator that `function` wraps cannot yield with the current settings."""
    return _lacks(inspect.unwrap(function), lambda node: isinstance(node, ast.Yield | ast.YieldFrom))


def is_result_literal(function: object) -> bool:
    """Return True if `function` can only return a literal, such as None, with the current settings."""
    return _lacks(
        function,
        lambda node: isinstance(node, ast.Return) and not isinstance(node.value, ast.Constant | None),
    )


def check_decorators(function: Any, count: int = 0) -> None:
    """Raise `TypeError` if a decorator passes a surplus argument in every call of `function`.

    Args:
        function: The decorated function.
        count: The minimum number of positional arguments in a call.
    """
    names: set[str] = set()
    while isinstance(function, FunctionType) and (inner := vars(function).get("__wrapped__")):
        count, names = _find_minimal_call(function, count, frozenset(names))
        try:
            if isinstance(inner, FunctionType) and not hasattr(inner, "__signature__"):
                read_signature(inner, follow_wrapped=False).bind_partial(
                    *range(count), **dict.fromkeys(names)
                )
        except TypeError as error:
            decorator = function.__code__.co_qualname.partition(".<locals>")[0]
            raise TypeError(
                f"the decorator {decorator} passes a surplus argument to {inner.__name__}: {error}; declare "
                "the parameter with a default, or remove the decorator"
            ) from None
        function = inner


def has_fixed_arguments(function: Any) -> bool:
    """Return True if the decorators of `function` supply the same parameters in every call."""
    if not hasattr(function, "__wrapped__"):
        return not isinstance(function, partial) or has_fixed_arguments(function.func)
    module = getattr(function, "__globals__", {}).get("__name__", "")
    is_fixed = module.startswith(_SIGNATURE_DRIVEN) or _has_fixed_call(function)
    return is_fixed and has_fixed_arguments(function.__wrapped__)


def _has_fixed_call(wrapper: Any) -> bool:
    """Return True if `wrapper` calls its function in one way, and unpacks only its unchanged arguments."""
    if not isinstance(wrapper, FunctionType | MethodType):
        return False
    variables, own = _read_variables(wrapper), inspect.getargs(wrapper.__code__)
    inner = {name for name, value in variables.items() if value is vars(wrapper).get("__wrapped__")}
    calls, unpacked, harmless = set[str](), set[str](), set[ast.AST]()
    for node in (node for item in _parse_body(wrapper) for node in ast.walk(item)):
        match node:
            case ast.Call(ast.Name(name)) if name in inner:
                calls.add(ast.unparse(node))
                values = [one.value for one in node.args if isinstance(one, ast.Starred)]
                values += [one.value for one in node.keywords if one.arg is None]
                unpacked.update(map(ast.unparse, values))
                harmless.update((node.func, *values))
            case ast.Call() if _LOG_CALL.fullmatch(ast.unparse(node.func)):
                harmless.update(node.args)
            case ast.FormattedValue(value) | ast.Attribute(value, "__name__" | "__qualname__" | "get"):
                harmless.add(value)
            case ast.Name(name) if name in (*inner, own.varargs, own.varkw) and node not in harmless:
                return False
    return len(calls) == 1 and unpacked <= {own.varargs, own.varkw}


@cache
def _find_minimal_call(wrapper: Any, count: int, names: frozenset[str]) -> tuple[int, set[str]]:
    """Return the positional count and the keywords that `wrapper` always passes on, given its own."""
    body, variables = _parse_body(wrapper), _read_variables(wrapper)
    parameters, stores = inspect.getargs(wrapper.__code__), list[tuple[str, str]]()
    uses = [node.id for item in body for node in ast.walk(item) if isinstance(node, ast.Name)]
    for node in _walk_unconditional(body):
        match node:
            case ast.Subscript(ast.Name(name), ast.Constant(str(key)), ast.Store()):
                stores.append((name, key))
            case ast.Call(ast.Name(name)) if variables.get(name) is wrapper.__wrapped__:
                # Any other use of ``args`` or ``kwargs`` may remove arguments.
                texts = [ast.unparse(item) for item in (*node.args, *node.keywords)]
                passed = sum(not isinstance(item, ast.Starred) for item in node.args)
                if f"*{parameters.varargs}" in texts and uses.count(parameters.varargs or "") == 1:
                    passed += max(count - wrapper.__code__.co_argcount, 0)
                keywords = {item.arg for item in node.keywords if item.arg}
                added = [key for owner, key in stores if owner == parameters.varkw]
                if f"**{parameters.varkw}" in texts and uses.count(parameters.varkw or "") == 1 + len(added):
                    keywords |= {*added, *names.difference(parameters.args)}
                return passed, keywords
    return 0, set()


def _walk_unconditional(body: list[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the nodes of `body` that every successful call executes, in order."""
    pending: list[ast.AST] = [*body]
    while pending:
        yield (node := pending.pop(0))
        if isinstance(node, _SEQUENTIAL):
            pending[:0] = ast.iter_child_nodes(node)
        elif isinstance(node, ast.Try) and all(
            isinstance(one.body[-1], ast.Raise) and not _has_return(one) for one in node.handlers
        ):
            pending[:0] = node.body
        elif _has_return(node) or (isinstance(node, ast.withitem) and "suppress" in ast.unparse(node)):
            return


def _has_return(node: ast.AST) -> bool:
    return any(isinstance(item, ast.Return) for item in ast.walk(node))


def _lacks(function: Any, is_wanted: Callable[[ast.AST], bool]) -> bool:
    """Return True if no call of `function` can reach a node for which `is_wanted` returns True."""
    if not (pending := _parse_body(function)):
        return False
    while pending:
        statement = pending.pop(0)
        if isinstance(statement, ast.If) and _is_setting(statement.test):
            # This is the function's own code, which `_is_setting` has shown to have no effects.
            with suppress(Exception):  # The condition uses a local variable.
                is_true = eval(ast.unparse(statement.test), _read_variables(function))  # noqa: S307
                pending[:0] = statement.body if is_true else statement.orelse
                continue
        if any(map(is_wanted, ast.walk(statement))):
            return False
        if isinstance(statement, ast.Return):
            break
    return True


def _is_setting(node: ast.AST) -> bool:
    """Return True if an expression has only literals, uppercase names and environment variables."""
    if isinstance(node, ast.UnaryOp | ast.BoolOp | ast.Compare):
        return all(_is_setting(item) for item in ast.iter_child_nodes(node) if isinstance(item, ast.expr))
    return isinstance(node, ast.Constant) or bool(_SETTING.fullmatch(ast.unparse(node)))


def _read_variables(function: Any) -> dict[str, Any]:
    """Return the global and enclosing variables that `function` can see."""
    code = function.__code__
    hidden = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    variables = {name: value for name, value in function.__globals__.copy().items() if name not in hidden}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            variables[name] = cell.cell_contents
    return variables


def _parse_body(function: Any) -> list[ast.stmt]:
    """Return the statements of `function`, or an empty list if they are unknown."""
    try:
        source = inspect.getsource(code := function.__code__)
        nodes = list(ast.walk(ast.parse(f"if True:\n{source}" if source[0].isspace() else source)))
    except Exception:  # The source is missing, or the lines of a lambda are not a statement.
        return []
    if code.co_name == "<lambda>":
        bodies: list[list[ast.stmt]] = [
            [ast.Return(one.body)] for one in nodes if isinstance(one, ast.Lambda)
        ]
    else:
        bodies = [
            one.body
            for one in nodes
            if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef) and one.name == code.co_name
        ]
    return bodies[0] if len(bodies) == 1 else []
