"""Forged objects of each stored kind are refused by the project's own errors, in bounded memory and time."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests.suites.forged import __main__ as forged
from tests.suites.forged import forgery

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
COUNT = 18
"""Each way to forge a kind, at least three times. `python -m tests.suites.forged` tries more."""


@pytest.fixture(scope="module")
def attempts() -> dict[str, list[dict[str, Any]]]:
    """Read all forgeries in one child, which prints what became of each; a crash ends it, and the rest is missing."""
    command = [sys.executable, "-m", "tests.suites.forged", "--count", str(COUNT)]
    child = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    print(child.stderr[-4000:])
    found = defaultdict(list)
    for line in child.stdout.splitlines():
        told = json.loads(line)
        found[told["kind"]].append(told)
    return found


@pytest.mark.parametrize("kind", forged.kinds(Path()))
def test_every_forgery_is_refused(kind: str, attempts: dict[str, list[dict[str, Any]]]) -> None:
    read = attempts[kind]
    assert len(read) == COUNT, f"seed {forgery.SEED}: it ended after {len(read)}"
    assert not [one for one in read if one["outcome"] != "refused"], f"seed {forgery.SEED}"
    assert not [one for one in read if one["bytes"] > forged.MEMORY_MAX], "resident memory, imports included"
    assert not [one for one in read if one["seconds"] > forged.SECONDS_MAX], "processor seconds"
