"""Adds the client's modules, which are outside this directory, to a build from a checkout.

A symbolic link would not work, because Git for Windows checks out links as text files by default.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SourcesHook(BuildHookInterface):
    """Includes the paths of ``only-include`` from the root of the repository."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        is_sdist = Path(self.root, "PKG-INFO").exists()
        if version != "editable" and not is_sdist:
            for path in self.metadata.hatch.build_config["only-include"]:
                build_data["force_include"][str(Path(self.root).parents[1] / path)] = path
