"""Generates docs/reference/settings.md from the fields of `Settings`. Run it with ``make settings-doc``."""

from __future__ import annotations

import re
import textwrap
from dataclasses import MISSING, fields
from pathlib import Path

from z4sql.server.config import PREFIX, Settings

REFERENCE = Path(__file__).parents[2] / "docs" / "reference" / "settings.md"
_INTRODUCTION = """\
# Settings

<!-- Generated from z4sql/server/config.py by `make settings-doc`. Do not edit. -->

Each setting of `z4 server` has a flag, an environment variable, and a key in the TOML file that `--config
FILE` names. For example, `--sql-port`, `Z4_SQL_PORT` and `sql_port` are the same setting. A flag overrides
the variable, and the variable overrides the file. An empty value counts as not set. If a value is missing
or invalid, the peer prints one line that names the setting and exits with code 2.

[Run a cluster](../how-to/run-a-cluster.md) explains how to use the settings together."""


def render_reference() -> str:
    """Return the text of the settings reference."""
    paragraphs = [_INTRODUCTION]
    for setting in fields(Settings):
        summary, details, default = (setting.metadata[key] for key in ("help", "details", "default"))
        # A default without spaces is a literal value, and any other default is a description.
        default = re.sub(r"^\S+$|Z4_\w+", r"`\g<0>`", default or "not set")
        description = f"{summary[0].upper()}{summary[1:]}. {details}"
        paragraphs += [
            f"## `{PREFIX}{setting.name.upper()}`",
            textwrap.fill(description, 120, break_long_words=False, break_on_hyphens=False),
            "Required." if setting.default is MISSING else f"Default: {default}.",
        ]
    return "\n\n".join(paragraphs) + "\n"


if __name__ == "__main__":
    REFERENCE.write_text(render_reference())
