"""Reads ``scenarios.txt``."""

import re
from pathlib import Path
from typing import NamedTuple


class Scenario(NamedTuple):
    title: str
    steps: list[str]
    facts: list[tuple[str, str]]


def read_scenarios(kind: str) -> list[Scenario]:
    """Return the scenarios whose heading starts with `kind`."""
    lines = Path(__file__).with_suffix(".txt").read_text().splitlines()
    text = "\n".join(line for line in lines if line and not line.startswith("#"))

    scenarios = []
    for section in text.split("== ")[1:]:
        inputs, outputs = section.split("----")
        heading, *steps = inputs.splitlines()
        facts = [tuple(line.split(" ", 1)) for line in outputs.strip().splitlines()]
        if heading.startswith(f"{kind}: "):
            scenarios.append(Scenario(heading.removeprefix(f"{kind}: "), steps, facts))
    return scenarios


def find_text(path: str, pattern: str) -> str:
    """Return the first group of `pattern` in a file of the repository, such as the query of a view."""
    return re.search(pattern, (Path(__file__).parents[3] / path).read_text(), re.DOTALL)[1]
