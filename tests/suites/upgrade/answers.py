"""Record the keys of each command's --json output and the columns of the `live` views, which scripts and SQL rely on.

    python -m tests.suites.upgrade.answers DIRECTORY/live.json > tests/suites/upgrade/answered-COMMIT.yaml

The input is the file that live.py wrote with the code of that release.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.suites.upgrade.offered import as_text

GROUPS = (
    "adopt", "alerts", "backups", "evidence", "hold", "lake", "objects", "policies", "preload", "scale", "sessions",
    "stack", "stream",
)  # fmt: skip
# Options that make a command print a different document.
MODES = {"plan": ("--apply",), "erase": ("--reason", "--verify")}
# Objects whose keys are data, not field names.
KEYED_BY_DATA = ("adopted[].set_aside", "collections[].set_aside", "silent", "training.sha256")


def keys_of(document: Any, place: str = "") -> Iterator[str]:
    """Yield the path of every key, such as `units[].unit`. All items of a list share one path."""
    if isinstance(document, dict):
        for key, value in document.items():
            path = f"{place}.{key}" if place else str(key)
            yield path
            is_keyed_by_data = path in KEYED_BY_DATA or place == "metrics"  # by mount, slot or dataset
            yield from () if is_keyed_by_data else keys_of(value, path)
    elif isinstance(document, list):
        for item in document:
            yield f"{place}[]"
            yield from keys_of(item, f"{place}[]")


def command_of(line: str) -> str:
    """Reduce a command line to the command's name: `hold place x --reason y` becomes `hold place`."""
    words = line.split()
    if modes := [mode for mode in MODES.get(words[0], ()) if mode in words]:
        return f"{words[0]} {modes[0]}"
    return " ".join(words[:2] if words[0] in GROUPS and len(words) > 1 and words[1][0] != "-" else words[:1])


def record_of(lived: dict[str, Any]) -> dict[str, Any]:
    """Collect the keys of each command's documents. Error documents and optional keys are omitted."""
    documents = [(command_of(line), one) for line, one in lived["answers"].items() if one and "error" not in one]
    keys: dict[str, set[str]] = {}
    for command, document in documents:
        keys.setdefault(command, set()).update(keys_of(document))
    for command, document in documents:
        keys[command] -= set(lost_keys(sorted(keys[command]), document))
    return {"documents": {command: sorted(common) for command, common in keys.items()}, "views": lived["views"]}


def lost_keys(recorded: Sequence[str], document: Any) -> list[str]:
    """List the recorded keys that a document lacks although their parent exists. Empty lists are not checked."""
    today = set(keys_of(document))
    places = today | {""}
    return [key for key in recorded if key not in today and not key.endswith("[]") and key.rpartition(".")[0] in places]


if __name__ == "__main__":
    sys.stdout.write(as_text(record_of(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")))))
