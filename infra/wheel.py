"""Wheel build step (configured in pyproject.toml) that moves the other top-level packages into `tiering/project/`.

Other projects also have packages named `flows`, `tasks` and `deployments`, which would overwrite each other if
installed at the top level. `tiering.pth` appends `tiering/project/` to the import path, so `import flows` still works.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from setuptools.command.build_py import build_py

CARRIED = ("flows", "tasks", "deployments")


class BuildPackages(build_py):
    """Build as usual, then move the three packages with prefect.yaml and the manual into `tiering/project/`."""

    def run(self) -> None:
        """Build into `build/lib`; an editable installation uses the checkout as it is."""
        if self.editable_mode:
            super().run()
            return
        place = Path(self.build_lib)
        for name in ("tiering", *CARRIED):  # remove files left by an earlier build
            shutil.rmtree(place / name, ignore_errors=True)
        super().run()
        project = place / "tiering" / "project"
        project.mkdir()
        for name in CARRIED:
            shutil.move(place / name, project / name)
        shutil.copy("prefect.yaml", project)
        shutil.copytree("docs", project / "docs", ignore=shutil.ignore_patterns("images"))
        (place / "tiering.pth").write_text("tiering/project\n", encoding="utf-8")
