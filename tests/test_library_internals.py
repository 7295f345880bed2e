"""The undocumented parts of third-party libraries that z4 depends on are still there.

If a test here fails after ``make upgrade-deps``, adapt the module that it names or keep the old version of
the library.
"""

from __future__ import annotations

import ast
import inspect
import re
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LIBRARIES_WITH_USED_INTERNALS = (
    "cronsim",
    "duckdb",
    "mysql-mimic",
    "ngh2",
    "rocksdict",
    "sqlglot",
)


def describe_change(library: str, missing: object, user: str) -> str:
    return f"{library} {version(library)} no longer has {missing}, which {user} depends on"


def normalize(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[\[<>=~!; ]", requirement)[0]).lower()


@pytest.mark.parametrize("library", LIBRARIES_WITH_USED_INTERNALS)
def test_library_with_used_internals_is_limited_to_one_minor_version(library: str) -> None:
    (requirement,) = (each for each in PROJECT["dependencies"] if normalize(each) == library)
    if "==" not in requirement:
        bounds = re.fullmatch(r"[\w-]+>=(\d+)\.(\d+),<\1\.(\d+)", requirement)
        assert bounds and int(bounds[3]) == int(bounds[2]) + 1, requirement


def test_constraints_pin_every_dependency_without_download_addresses() -> None:
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    assert all(re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+)?", line) for line in lines)
    extras = [each for group in PROJECT["optional-dependencies"].values() for each in group]
    unpinned = set(map(normalize, PROJECT["dependencies"] + extras)) - set(map(normalize, lines))
    assert not unpinned, "run `make upgrade-deps`"


def test_sqlglot_parser_has_the_methods_that_the_dialect_extends() -> None:
    """The sqlglot parser still has every method that z4's SQL dialect overrides.

    If sqlglot renamed one of them, z4's override would silently stop being called.
    """
    from sqlglot.parsers.mysql import MySQLParser

    from z4sql.sql.parser import grammar

    tree = ast.parse(inspect.getsource(grammar))
    extended = {
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "super()"
    }
    assert extended
    missing = {name for name in extended if not hasattr(MySQLParser, name)}
    missing -= set(dir(grammar.MySQL.__base__))
    assert not missing, describe_change("sqlglot", missing, grammar.__name__)


@pytest.mark.parametrize("module", ["session", "schema"])
def test_mysql_mimic_reaches_the_sqlglot_executor_only_through_the_disabled_name(module: str) -> None:
    """The mysql_mimic library can reach sqlglot's query executor only through the name that z4 disables.

    That executor evaluates Python code generated from the client's SQL, so z4 replaces the name with a stub.
    """
    source = inspect.getsource(__import__(f"mysql_mimic.{module}", fromlist=["*"]))
    assert re.findall(r"^.*sqlglot\.executor.*$", source, re.MULTILINE) in (
        ["from sqlglot.executor import execute"],
        ["from sqlglot.executor import Table, execute"],
    ), describe_change("mysql-mimic", f"{module}.execute", "the MySQL protocol server")
