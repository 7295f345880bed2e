"""Renders the public Python API as Markdown.

The definitions are read from the source, because the docstrings of attributes do not exist at run time, and
`inspect` formats signatures differently in each version of Python.
"""

import ast
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise

_PACKAGES = ("z4sql.app", "z4sql.client", "z4sql.testing")
_CLIENT_PARTS = {
    "AsyncKeys": "z4sql.client.resources.keys",
    "AsyncNamespaces": "z4sql.client.resources.namespaces",
    "AsyncQuotas": "z4sql.client.resources.quotas",
    "AsyncSchedules": "z4sql.client.resources.schedules",
}
"""The classes of the client's attributes, which are public although the package does not export them."""
_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields):\n((?:\n* {4}.*\n?)+)", re.MULTILINE)
_SHOWN_DECORATORS = ("asynccontextmanager", "classmethod", "contextmanager", "staticmethod")
_MAX_SIGNATURE_COLUMNS = 100
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def render_python() -> Iterator[str]:
    """Yield the paragraphs that describe each public name."""
    for package in _PACKAGES:
        modules = _find_exports(package) | (_CLIENT_PARTS if package == "z4sql.client" else {})
        yield f"## `{package}`"
        yield ",\n".join(f"[`{name}`](#{name.lower()})" for name in sorted(modules))
        for name, module in sorted(modules.items()):
            if module.startswith(_PACKAGES) and not module.startswith(package):
                continue  # The link leads to the package that defines the name.
            body = _parse_module(module).body
            yield f"### `{name}`"
            match _find_definitions(body).get(name):
                case ast.ClassDef() as definition:
                    yield from _render_class(definition)
                case None:
                    yield _render_item(*dict(_find_attributes(body))[name])
                case function:
                    yield from _render_function(function, name)


@cache
def _parse_module(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(importlib.import_module(name)))


def _find_exports(package: str) -> dict[str, str]:
    """Return the module that defines each name in the ``__all__`` of a package."""
    imports = [node for node in ast.walk(_parse_module(package)) if isinstance(node, ast.ImportFrom)]
    modules = {alias.name: node.module for node in imports for alias in node.names}
    return {name: modules[name] for name in importlib.import_module(package).__all__}


def _find_definitions(body: list[ast.stmt]) -> dict[str, ast.ClassDef | _Function]:
    """Return the classes and functions by name. An implementation replaces the overloads before it."""
    return {
        node.name: node
        for node in body
        if isinstance(node, ast.ClassDef | _Function) and not _has_decorator(node, "setter")
    }


def _has_decorator(node: ast.ClassDef | _Function, suffix: str) -> bool:
    return any(ast.unparse(decorator).endswith(suffix) for decorator in node.decorator_list)


def _find_attributes(body: list[ast.stmt]) -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield the name of each public property, field and documented assignment, with its code and text."""
    for node, following in pairwise([*body, ast.Pass()]):
        docstring = ast.get_docstring(ast.Module([following], []))
        match node:
            case ast.FunctionDef(name) if _has_decorator(node, "property"):
                declaration, docstring = f"{name}: {ast.unparse(node.returns)}", ast.get_docstring(node)
            case ast.FunctionDef("__init__"):
                # An undocumented name may be a local variable.
                yield from ((name, item) for name, item in _find_attributes(node.body) if item[1])
                continue
            case ast.AnnAssign(ast.Name(name), annotation, default):
                is_literal = default is not None and not isinstance(default, ast.Call)
                declaration = ast.unparse(node) if is_literal else f"{name}: {ast.unparse(annotation)}"
            case ast.Assign([ast.Name(name) | ast.Attribute(attr=name)]) | ast.AnnAssign(
                ast.Attribute(attr=name)
            ) if docstring:
                declaration = name
            case _:
                continue
        if not name.startswith("_"):
            yield name, (declaration, docstring or "")


def _render_class(definition: ast.ClassDef) -> Iterator[str]:
    methods = _find_definitions(definition.body)
    bases = [base.id for base in definition.bases if isinstance(base, ast.Name) and base.id[0] != "_"]
    yield from (f"Base class: `{base}`." for base in bases)
    docstring = ast.get_docstring(definition) or ""
    attributes = dict(_find_attributes(definition.body))
    for section in _SECTION.finditer(docstring):
        if section[1] == "Attributes":
            docstring = docstring.replace(section[0], "")
            for name, description in _split_entries(section[2]):
                attributes[name] = (attributes[name][0] if name in attributes else name, description)
    yield _render_docstring(docstring)
    if attributes:
        yield _render_list("Attributes", attributes.values())
    if "__init__" in methods and ast.get_docstring(methods["__init__"]):
        yield from _render_function(methods["__init__"], definition.name)
    for name, method in methods.items():
        if not name.startswith("_") and not _has_decorator(method, "property"):
            yield f"#### `{definition.name}.{name}`"
            yield from _render_function(method, name)


def _render_function(function: _Function, name: str) -> Iterator[str]:
    parameters = list(_format_parameters(function.args))
    start = f"{'async ' * isinstance(function, ast.AsyncFunctionDef)}{name}("
    end = ")" if function.name == "__init__" else f") -> {ast.unparse(function.returns)}"
    signature = start + ", ".join(parameters) + end
    if len(signature) > _MAX_SIGNATURE_COLUMNS:
        signature = "\n".join([start, *(f"    {parameter}," for parameter in parameters), end])
    decorators = [
        f"@{one}\n" for one in map(ast.unparse, function.decorator_list) if one in _SHOWN_DECORATORS
    ]
    yield f"```py\n{''.join(decorators)}{signature}\n```"
    yield _render_docstring(ast.get_docstring(function) or "")


def _format_parameters(arguments: ast.arguments) -> Iterator[str]:
    positional = arguments.posonlyargs + arguments.args
    defaults = dict(zip(reversed(positional), reversed(arguments.defaults), strict=False))
    defaults.update(zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True))

    def format_group(parameters: list[ast.arg]) -> Iterator[str]:
        for parameter in parameters:
            if parameter.arg not in ("self", "cls"):
                yield " = ".join(ast.unparse(part) for part in (parameter, defaults.get(parameter)) if part)

    if positional_only := list(format_group(arguments.posonlyargs)):
        yield from (*positional_only, "/")
    yield from format_group(arguments.args)
    if arguments.vararg or arguments.kwonlyargs:
        yield f"*{ast.unparse(arguments.vararg)}" if arguments.vararg else "*"
    yield from format_group(arguments.kwonlyargs)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def _render_docstring(docstring: str) -> str:
    return _SECTION.sub(_render_section, docstring).strip()


def _render_section(section: re.Match[str]) -> str:
    title, body = section.groups()
    if title in ("Returns", "Yields"):
        return f"**{title}:** {textwrap.dedent(body)}"
    return _render_list(title, _split_entries(body)) + "\n"


def _split_entries(body: str) -> list[list[str]]:
    """Return the name and the description of each entry in a section of a docstring."""
    return [entry.split(":", 1) for entry in re.split(r"\n(?=\S)", textwrap.dedent(body).strip())]


def _render_list(title: str, entries: Iterable[Sequence[str]]) -> str:
    return "\n".join([f"**{title}:**\n", *(_render_item(*entry) for entry in entries)])


def _render_item(name: str, description: str) -> str:
    return f"- `{name}`: {' '.join(description.split())}".removesuffix(": ")
