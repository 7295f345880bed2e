"""Compiles the optional C accelerator for wheels and editable installations."""

from __future__ import annotations

import runpy
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class AcceleratorHook(BuildHookInterface):
    """Adds the accelerator to the build. If it does not compile, the result is a pure Python wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        # Importing the module would import the packages above it, which need z4's dependencies.
        build = runpy.run_path(str(Path(self.root, "z4sql/tasks/accelerator/build.py")))
        library = build["LIBRARY"]
        self._directory = tempfile.TemporaryDirectory()
        target = library if version == "editable" else Path(self._directory.name, library.name)
        try:
            build["compile_library"](target)
        except build["BuildError"] as error:
            self.app.display_warning(f"{error}\nz4 will use its slower Python implementation.")
            return
        if version != "editable":
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data["force_include"][str(target)] = library.relative_to(self.root).as_posix()
            build_data.update(pure_python=False, tag=f"cp311-abi3-{platform}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._directory.cleanup()
