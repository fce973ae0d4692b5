"""Wheel build step that adds the library to `tiering-client`, without the command line and its operations packages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LEFT_OUT = ("cli", "lake_service", "monitor", "recovery", "regions", "repair", "scaling", "__pycache__")


class AddLibrary(BuildHookInterface):
    """Hatch cannot exclude a part of a directory outside the project, so the other parts are added one by one."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add each module and package of `tiering` at the path that it has in the full wheel."""
        for path in (Path(self.root).parents[1] / "tiering").iterdir():
            if path.name not in LEFT_OUT:
                build_data["force_include"][str(path)] = f"tiering/{path.name}"
