"""Finds the identifiers in a page that do not exist.

Settings, metrics, flags, columns, paths, modules, the members of z4's classes and the parameters of its
functions are looked up in their declarations. Any other name must occur in the code outside comments and
docstrings, or in the page's own examples. A single lowercase word is not checked, because it is usually a
value.
"""

import ast
import builtins
import pkgutil
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import fields
from functools import cache, cached_property
from importlib.machinery import PathFinder
from pathlib import Path

from tests.documents.command_lines import FLAG, build_parsers, collect_all_flags, find_unknown_words
from tests.documents.pages import ROOT, Page
from tests.documents.reference_pages import find_metrics
from z4sql.server.config import PREFIX, Settings
from z4sql.sql.catalog.catalog import Z4Catalog

_PACKAGES = ("z4sql", "raftcore", "h2rpc")
_PRODUCT = (*_PACKAGES, "proto", "deploy", "examples", "clients/typescript/src")
_PROJECT_FILES = ("Makefile", "Dockerfile", "docker-compose.yaml", "pyproject.toml")
_TOOLS = ("tests", "benchmarks", "fuzz")
_CONTRIBUTOR_PAGES = ("extend-z4", "verification", "walkthrough", "architecture", "performance", "raft")
"""The pages that may also cite the names in `_TOOLS`."""
_INTEGRATION_TESTS = ("tests/apps", "tests/contrib", "tests/engines", "tests/sql/clients")
"""The tests that use other software, whose names every page may cite."""
_FRAMEWORKS = {
    "celery": ("celery", "kombu"),
    "django": ("django.tasks", "django.conf", "django.db", "django.test"),
    "pydantic": ("pydantic",),
}
"""The packages whose names a paragraph may cite if it, its heading or the title mentions the framework."""
_SUFFIXES = (".py", ".pyi", ".proto", ".c", ".h", ".js", ".ts", ".yaml", ".yml", ".txt", ".service", ".env")
_COMMENT = re.compile(r'^ *""".*?"""$|(?:^| )(?:#|//) [^\n]*', re.MULTILINE | re.DOTALL)
_WORD = re.compile(r"[A-Za-z_]\w*")
_NAME = re.compile(r"(?<![\w./$-])([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(\(|=|\*)?")
_COMPOUND = re.compile(r"\w*_\w*|\w*[a-z][A-Z]\w*|[A-Z][a-z]\w*")
_FILE_NAME = re.compile(
    r"[\w.-]+\.(py|md|toml|ya?ml|json|js|ts|c|txt|proto|sh|sql|cfg|crt|key|env|com|org|io)"
)
_VARIABLES = {"attempt": "Attempt", "handle": "TaskHandle", "client": "Client", "worker": "Worker"}
"""The class of each variable that the documentation uses without defining it."""


class Vocabulary:
    """The words of some source code, and those of them that it calls or defines as callables."""

    def __init__(self, sources: Iterable[str]) -> None:
        self.text = "\n".join(sources)
        self.words = set(_WORD.findall(self.text))

    @cached_property
    def derived_words(self) -> set[str]:
        """The names that code derives from its words, such as NOT_FOUND and not_found from ``NotFound``."""
        names = {re.sub(r"(?<=[a-z])(?=[A-Z])", "_", word) for word in self.words if word[0].isupper()}
        return {case(name) for name in names for case in (str.lower, str.upper)}

    @cache  # noqa: B019 - The vocabularies live as long as the process.
    def has_callable(self, name: str) -> bool:
        return name in self.words and any(
            form in self.text
            for form in (f" {name}(", f".{name}(", f"({name}(", f"\n{name}(", f"class {name}:")
        )


@cache
def read_code(location: Path) -> dict[Path, str]:
    """Return the source files at a location, without comments and docstrings."""
    files = [location] if location.is_file() else location.rglob("*")
    return {
        file: _COMMENT.sub("", file.read_text())
        for file in files
        if file == location or (file.suffix in _SUFFIXES and "node_modules" not in file.parts)
        # These tests contain names that are wrong on purpose.
        if not file.is_relative_to(ROOT / "tests" / "documents") or not file.name.startswith("test_")
    }


@cache
def _build_vocabulary(*locations: Path) -> Vocabulary:
    return Vocabulary(
        f"{file.parent.name} {file.stem}\n{code}"
        for location in locations
        for file, code in read_code(location).items()
    )


@cache
def _index_definitions() -> dict[str, set[Path]]:
    """Return the files that define a class or function, by its name."""
    files = defaultdict(set)
    for package in _PACKAGES:
        for file, code in read_code(ROOT / package).items():
            if file.suffix in (".py", ".pyi"):
                for name in re.findall(r"(?:class|def) (\w+)", code):
                    files[name].add(file)
    return dict(files)


@cache
def _parse_definitions(file: Path) -> list[ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    nodes = ast.parse(file.read_text()).body
    nodes += [member for node in nodes if isinstance(node, ast.ClassDef) for member in node.body]
    return [node for node in nodes if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)]


def _find_definitions(name: str) -> list[ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef]:
    files = _index_definitions().get(name, ())
    return [node for file in files for node in _parse_definitions(file) if node.name == name]


@cache
def _collect_members(name: str) -> frozenset[str]:
    """Return the members of z4's classes with the given name, including inherited ones."""
    members = set()
    for definition in _find_definitions(name):
        if isinstance(definition, ast.ClassDef):
            for node in ast.walk(definition):
                match node:
                    case (
                        ast.FunctionDef(member)
                        | ast.AsyncFunctionDef(member)
                        | ast.ClassDef(member)
                        | ast.Attribute(ast.Name("self"), member)
                        | ast.Name(member, ast.Store())
                    ):
                        members.add(member)
            for base in definition.bases:
                if (base_name := _WORD.match(ast.unparse(base))[0]) != name:
                    members |= _collect_members(base_name)
    return frozenset(members)


@cache
def _collect_parameters(name: str) -> frozenset[str] | None:
    """Return the parameters of z4's callables with the given name, or None if they are unknown."""
    parameters = set(_collect_members(name))
    for definition in _find_definitions(name):
        for node in ast.walk(definition):
            if isinstance(node, ast.arguments):
                parameters |= {argument.arg for argument in node.args + node.kwonlyargs}
                if node.kwarg:
                    annotation = node.kwarg.annotation and ast.unparse(node.kwarg.annotation)
                    if unpacked := re.fullmatch(r"Unpack\[(\w+)\]", annotation or ""):
                        parameters |= _collect_members(unpacked[1])
                    elif "overload" not in _read_decorators(name):
                        return None
    return frozenset(parameters) or None


def _read_decorators(name: str) -> set[str]:
    return {ast.unparse(each) for node in _find_definitions(name) for each in node.decorator_list}


@cache
def _collect_prefixed_names() -> set[str]:
    """Return the settings and the metrics, some of whose names are composed at run time."""
    names = {PREFIX + setting.name.upper() for setting in fields(Settings)}
    for metric in find_metrics():
        suffixes = ("", "_bucket", "_sum", "_count") if metric.kind == "histogram" else ("",)
        names.update(metric.name + suffix for suffix in suffixes)
    return names


def _is_library_method(name: str) -> bool:
    """Return True if only classes of raftcore and h2rpc define `name`. A page must then name the class."""
    files = _index_definitions().get(name, ())
    if not files or any(file.is_relative_to(ROOT / "z4sql") for file in files):
        return False
    return all(definition.col_offset > 0 for definition in _find_definitions(name))


def _locate_package(name: str) -> Path:
    top, _, subpackage = name.partition(".")
    # `importlib.util.find_spec` fails once Celery or kombu is imported, because their modules have no spec.
    return Path(PathFinder.find_spec(top).origin).parent / subpackage


def _can_import(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


class IdentifierCheck:
    """The check of one page."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._examples = Vocabulary(block.code for block in page.blocks)
        self._locations = [tuple(ROOT / name for name in _PRODUCT + _PROJECT_FILES)]
        if page.path.stem in _CONTRIBUTOR_PAGES:
            self._locations.append(tuple(ROOT / name for name in _TOOLS))
        self._span = ""
        """The code span that is being checked."""

    def find_unknown(self) -> list[str]:
        """Return the unknown identifiers, each with the code span that contains it."""
        found = [(name, span) for span in self._page.spans for name in self._check_span(span)]
        for name in sorted(self._examples.words):
            if name.startswith(PREFIX) and not self._has_prefixed_name(name):
                found.append((name, name))
        external = self._page.external_names
        return [f"{name} in `{span}`" for name, span in dict.fromkeys(found) if name not in external]

    def _load_own_vocabularies(self) -> Iterator[Vocabulary]:
        return (_build_vocabulary(*locations) for locations in self._locations)

    def _load_vocabularies(self) -> Iterator[Vocabulary]:
        """Yield the vocabularies that the page may use. Each is only read if the earlier ones lack a name."""
        yield self._examples
        yield from self._load_own_vocabularies()
        yield _build_vocabulary(*(ROOT / name for name in _INTEGRATION_TESTS))
        context = self._page.find_context(self._span).lower()
        for framework, packages in _FRAMEWORKS.items():
            if framework in context:
                yield _build_vocabulary(*map(_locate_package, packages))

    def _has_word(self, word: str) -> bool:
        return (
            hasattr(builtins, word)
            or any(word in each.words for each in self._load_vocabularies())
            or any(word in each.derived_words for each in self._load_own_vocabularies())
        )

    def _has_prefixed_name(self, name: str) -> bool:
        """Return True if a setting or metric exists. A name that ends in an underscore is a prefix."""
        groups = (_collect_prefixed_names(), *(each.words for each in self._load_own_vocabularies()))
        if name.endswith("_"):
            return any(known.startswith(name) for group in groups for known in group)
        return any(name in group for group in groups)

    def _check_span(self, span: str) -> Iterator[str]:
        self._span = span
        words = span.split() or [""]
        if words[0] in build_parsers():
            yield from find_unknown_words(span.partition(" | ")[0].split())
            return
        if span.startswith("-"):
            for flag in FLAG.findall(span):
                exact = re.compile(rf"{flag}(?![\w-])")
                sources = self._load_vocabularies()
                if flag not in collect_all_flags() and not any(exact.search(each.text) for each in sources):
                    yield flag
        for word in words:
            path = word.partition("::")[0]
            if re.fullmatch(r"\w[\w.-]*/[\w./*-]*", path) and (ROOT / path.partition("/")[0]).is_dir():
                # A part in uppercase is a placeholder.
                pattern = re.sub(r"\b[A-Z]+\b", "*", path.rstrip("/"))
                if not any(any(folder.glob(pattern)) for folder in (ROOT, ROOT / "tests")):
                    yield path
        code = re.sub(r"\"[^\"]*\"|'[^']*'", "''", span)
        for name, following in _NAME.findall(re.sub(r"\S*/\S*", "", code)):
            if not _FILE_NAME.fullmatch(name) and not self._has_name(name, following, len(words) == 1):
                yield name
        yield from self._check_keywords(code)

    def _has_name(self, name: str, following: str, is_alone: bool) -> bool:
        """Return True if a dotted name exists, given the character that follows it."""
        root, *members = parts = name.split(".")
        if name.startswith(PREFIX):
            return self._has_prefixed_name(name)
        if name.startswith(PREFIX.lower()) and not members:
            # The code declares SQL functions in uppercase.
            spelling = name.upper() if following == "(" else name
            return self._has_prefixed_name(spelling) or name in self._examples.words
        if members:
            if root in _PACKAGES + _TOOLS:
                return _can_import(name)
            if root in sys.stdlib_module_names and _can_import(name):
                return True
            if (owned := self._has_member(root, members[0])) is False and members[0] != "NAME":
                return False
            if owned and len(members) == 1:
                return True
        if following == "(":
            if name.isupper() or hasattr(builtins, name):
                return self._has_word(name) or self._has_word(name.lower())
            if not members and _is_library_method(name) and not self._examples.has_callable(name):
                return False
            if not any(each.has_callable(parts[-1]) for each in self._load_vocabularies()):
                return False
        if following == "*" or name.endswith("_"):
            return True
        # An uppercase word is a placeholder or an SQL keyword, and a capitalized one may start a message.
        is_checked = members or following or (_COMPOUND.fullmatch(name) and (is_alone or not name.istitle()))
        return not is_checked or all(
            self._has_word(part) for part in parts if not re.fullmatch("[A-Z]+", part)
        )

    def _has_member(self, owner: str, member: str) -> bool | None:
        """Return whether a table or class has a member, or None if `owner` is neither."""
        for table in Z4Catalog().tables("z4"):
            if table.name == owner:
                if member in {column.name for column in (*table.columns, *table.computed)}:
                    return True
                # The name of a table may also be that of a variable or of an attribute of the client.
                return any(f"{owner}.{member}" in each.text for each in self._load_vocabularies()) or (
                    member in _collect_members(f"Async{owner.title()}")
                    or member in _collect_members(f"Captured{owner.title()}")
                )
        members = _collect_members(_VARIABLES.get(owner, owner))
        if not members:
            return None
        return member in members or any(
            f"{owner}.{member}" in each.text for each in self._load_vocabularies()
        )

    def _check_keywords(self, code: str) -> Iterator[str]:
        """Yield the keyword arguments that the called function of z4 does not accept."""
        for function, arguments in re.findall(r"(\w+)\((?=((?:[^()]|\([^()]*\))*)\))", code):
            keywords = re.findall(r"(\w+)=(?!=)", re.sub(r"\([^()]*\)", "", arguments))
            if keywords and (parameters := _collect_parameters(function)):
                for keyword in set(keywords) - parameters:
                    call = re.compile(rf"{function}\([^()]*\b{keyword}=")
                    if not any(call.search(each.text) for each in self._load_vocabularies()):
                        yield keyword
