"""The public interface of every release is still offered. offered-COMMIT.yaml holds each release's record."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.upgrade.compare import gone

PROJECT, HERE = Path(__file__).parents[2], Path(__file__).parent
RELEASES = ("7ade208", "647879d", "554dd816")


def read_record(kind: str, release: str) -> dict[str, Any]:
    """Read the `offered` or `answered` record of a release."""
    text = (HERE / f"{kind}-{release}.yaml").read_text(encoding="utf-8")
    return dict(yaml.load(text, yaml.CSafeLoader))


def offered_by(project: Path) -> dict[str, Any]:
    """Run offered.py in a subprocess, because it imports all modules of a tree that may not be this one."""
    command = [sys.executable, str(HERE / "offered.py"), str(project)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return dict(yaml.load(done.stdout, yaml.CSafeLoader))


@pytest.fixture(scope="module")
def offered() -> dict[str, Any]:
    return offered_by(PROJECT)


@pytest.mark.parametrize("release", RELEASES)
def test_no_public_name_was_removed_or_changed(offered: dict[str, Any], release: str) -> None:
    problems = list(gone(read_record("offered", release), offered))
    assert not problems, "\n".join(problems)
