"""The earlier releases: their records, and their code."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
import yaml

PROJECT = Path(__file__).parents[3]
HERE = Path(__file__).parent
RELEASES = ("7ade208", "647879d", "554dd816", "da4db873", "f1af5377", "ad546d89", "0e131b9b", "ddb38ccc")
CODE = ("tiering", "tasks", "flows", "deployments", "infra", "Makefile", "prefect.yaml", "pyproject.toml")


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


def check_out(commit: str, *, with_benchmarks: bool = False) -> Path:
    """Extract a release into a fixed directory, so that its compiled kernels are reused by later runs."""
    place = PROJECT / "build" / ("bench" if with_benchmarks else "upgrade") / commit
    paths = () if with_benchmarks else CODE  # the benchmarks have moved between releases
    if not place.exists():
        done = subprocess.run(["git", "archive", commit, *paths], cwd=PROJECT, capture_output=True, check=False)
        if done.returncode != 0:
            why = done.stderr.decode().strip()
            pytest.fail(f"needs commit {commit}: clone fully, or run `git fetch --unshallow`. Git reports: {why}")
        place.parent.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=place.parent))
        subprocess.run(["tar", "-xf", "-", "-C", unfinished], input=done.stdout, check=True)
        try:
            unfinished.rename(place)
        except OSError:
            if not place.exists():
                raise
            shutil.rmtree(unfinished)  # another worker was faster
    return place
