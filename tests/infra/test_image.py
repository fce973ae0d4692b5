"""The Dockerfile: its lint result, its build context, and what it installs."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.infra.checkers import INFRA, planted, run

ROOT = INFRA.parent
FAULTS = {
    "a shell's cd": ("WORKDIR /app", "RUN cd /app"),
    "a cache in the image": ("--no-cache-dir -c", "-c"),
    "no such instruction": ("USER 10001", "USRE 10001"),
}


def test_linter_passes() -> None:
    done = run("hadolint", INFRA / "Dockerfile")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("fault", FAULTS)
def test_linter_finds_an_injected_fault(fault: str, tmp_path: Path) -> None:
    assert run("hadolint", planted(INFRA / "Dockerfile", *FAULTS[fault], tmp_path)).returncode != 0


def test_build_context_is_an_allowlist() -> None:
    """A secret or data beside the code must not get into the image, whatever its name."""
    lines = [line for line in (ROOT / ".dockerignore").read_text().splitlines() if not line.startswith("#")]
    assert lines[0] == "*"
    taken = {line[1:] for line in lines if line.startswith("!")}
    assert all((ROOT / path).exists() for path in taken)
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", (INFRA / "Dockerfile").read_text(), re.MULTILINE)
    wanted = {path for words in copied for path in words.split()} - {"."}
    assert wanted
    assert all(any(path == one or path.startswith(f"{one}/") for one in taken) for path in wanted)


def test_requirements_match_the_project() -> None:
    command = [sys.executable, INFRA / "requirements.py", "embedded"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert done.stdout.splitlines() == project["dependencies"] + project["optional-dependencies"]["embedded"]
