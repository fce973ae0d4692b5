"""List the source files and their sizes, so that a test restore can check that a snapshot is complete.

This module shares no code with the code that takes the snapshot, so the check is independent.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath

from tiering.backup.plan.source_inventory import SourceItem, SourceReading


def read_trees(trees: Mapping[str, Path]) -> SourceReading:
    """List the regular files at or under each path in `trees`, keyed by their path in the snapshot."""
    reading = SourceReading()
    for prefix, root in trees.items():
        for path, info in _stat_files(root):
            if stat.S_ISREG(info.st_mode):
                name = str(PurePosixPath(prefix, path.relative_to(root)))
                reading.items[name] = SourceItem(info.st_size, f"{info.st_ino} {info.st_ctime_ns}")
    reading.content["files"] = (len(reading.items), len(reading.items))
    return reading


def without_directories(reading: SourceReading, directories: Iterable[str]) -> SourceReading:
    """Return a result of `read_trees` without the files in directories that the snapshot says it has left out."""
    prefixes = tuple(f"{directory}/" for directory in directories)
    items = {name: item for name, item in reading.items.items() if not name.startswith(prefixes)}
    return replace(reading, items=items, content={"files": (len(items), len(items))})


def measure_files(directory: Path) -> dict[str, int]:
    """Return the size of each file of a restored snapshot."""
    return {name: item.amount for name, item in read_trees({"": directory}).items.items()}


def _stat_files(root: Path) -> Iterator[tuple[Path, os.stat_result]]:
    # A file may be deleted at any time. Any other error also stops the snapshot, which reports it.
    with suppress(OSError):
        yield root, root.stat()
    for directory, _, names in os.walk(root):
        for name in names:
            path = Path(directory, name)
            with suppress(OSError):
                yield path, path.lstat()
