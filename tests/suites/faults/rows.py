"""The rows of build/faults.json: each campaign puts its own beside those of the others."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from tests.runner.groups import write_atomically

OUT = Path(__file__).parents[3] / "build" / "faults.json"


def merge(out: Path, rows: Sequence[dict[str, object]]) -> None:
    """Put rows into the file, in place of those of the same name or the same campaign."""
    names = {row["name"] for row in rows}
    campaigns = {row.get("campaign") for row in rows} - {None}
    kept = [row for row in read(out) if row["name"] not in names and row.get("campaign") not in campaigns]
    write_atomically(out, json.dumps([*kept, *rows], indent=1) + "\n")


def read(out: Path) -> list[dict[str, object]]:
    """Read the rows that are there."""
    found: list[dict[str, object]] = json.loads(out.read_text()) if out.exists() else []
    return found
