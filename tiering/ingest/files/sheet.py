"""What every format is read into: rows of text with the line that each stands in."""

from __future__ import annotations

import csv
import re
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa

from tiering import errors

ROWS_AT_ONCE = 20_000
HEAD_ROWS = 200
HINT = "Give a table with a header: CSV, JSON Lines, Parquet or Excel; nothing was loaded."

Batch = tuple[Any, Any]
"""Lines of the rows, and the rows: text columns named by their positions, `0`, `1` …"""


@dataclass(frozen=True, slots=True)
class Sheet:
    """One table of a file.

    Attributes:
        name: for people: the file, and its part where it has several.
        told: what it was read as: `text parted by tabs, GB18030`.
        separator: of its fields; empty where the format has none.
        batches: reads the rows behind the first so many, each of so many columns.
        plain: opens the file itself behind the first so many rows; None where PostgreSQL would read it otherwise.
        notes: other sheets of its workbook that hold no table, and are left out.
    """

    name: str
    path: Path
    told: str
    separator: str
    head: tuple[tuple[str, ...], ...]
    batches: Callable[[int, int], Iterator[Batch]]
    plain: Callable[[int], BinaryIO | None] = lambda _skipped: None
    notes: tuple[str, ...] = ()


@contextmanager
def mapped(path: Path) -> Iterator[None]:
    """Turn what files, formats and encodings raise into the errors of this project."""
    try:
        yield
    except FileNotFoundError as exc:
        raise errors.NotFound("load", str(path), "no such file", "Check the path.") from exc
    except (zipfile.BadZipFile, EOFError, UnicodeError, csv.Error, pa.ArrowException, OSError) as exc:
        cause = " ".join(str(exc).split())
        if re.search(r"truncated|end-of-stream|ended before|magic bytes|not a zip|unexpected end|footer", cause, re.I):
            hint = "Is it whole? Download or copy it again; nothing was loaded."
            raise errors.SchemaMismatch("load", path.name, f"the file ends too early: {cause}", hint) from exc
        if isinstance(exc, OSError) and exc.errno is not None:
            raise errors.PermanentError("load", str(path), exc.strerror or cause, "Can the file be read?") from exc
        raise errors.SchemaMismatch("load", path.name, cause, HINT) from exc


def batches_of(rows: Iterable[tuple[int, Sequence[str | None]]], width: int) -> Iterator[Batch]:
    """Gather rows, each with its line, into batches of `width` text columns; an empty text is none."""
    left = iter(rows)
    while some := list(islice(left, ROWS_AT_ONCE)):
        padded = [[*(cell or None for cell in row[:width]), *[None] * (width - len(row))] for _, row in some]
        arrays = [pa.array(column, pa.string()) for column in zip(*padded, strict=True)]
        yield (
            pa.array([line for line, _ in some], pa.int64()),
            pa.RecordBatch.from_arrays(arrays, names=[str(position) for position in range(width)]),
        )
