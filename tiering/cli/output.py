"""What the `tiering` command says: one JSON document or a table on stdout, everything else on stderr."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, is_dataclass
from datetime import UTC, date, datetime
from math import isfinite
from typing import Any

from tiering import errors
from tiering.model.text import lines, log_record, one_line

FAILED, BAD_ARGUMENTS, DIFFERENCES = 1, 2, 3


@dataclass(frozen=True, slots=True)
class Table:
    """Columns of values for a person: rich draws them, which scripts that ask for --json do not wait for."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]


def exit_code(error: errors.TieringError) -> int:
    """Choose the exit code: 2 where the command line or the configuration is wrong, else 1."""
    from tiering.query.plan.syntax import BadQuery

    is_users = isinstance(error, errors.SettingsError | errors.PolicyError | errors.BadArgument | BadQuery)
    return BAD_ARGUMENTS if is_users else FAILED


def prepare_logging() -> None:
    """Send log lines to stderr, where they are in nobody's way."""
    logging.setLogRecordFactory(log_record)
    logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="%(levelname)s %(name)s: %(message)s")


def emit(document: Any, as_json: bool, *tables: Table) -> None:
    """Print the one JSON document, or the tables."""
    if as_json:
        sys.stdout.write(_as_json(plain(document)))
        sys.stdout.flush()
        return
    from rich.console import Console

    console = Console(width=None if sys.stdout.isatty() else 200)
    for table in tables:
        console.print(_drawn(table))


def plain(value: Any) -> Any:
    """Turn values into what JSON has: instants as ISO text, decimals as text with every digit, tuples as lists."""
    if is_dataclass(value) and not isinstance(value, type):
        return plain(asdict(value))
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat() if value.tzinfo is None else value.astimezone(UTC).isoformat().replace("+00:00", "Z")
    if isinstance(value, float) and not isfinite(value):
        return str(value)  # JSON has no NaN and no infinity
    if value is None or isinstance(value, bool | int | float):
        return value
    return value.hex() if isinstance(value, bytes) else str(value)


def say_error(error: BaseException, as_json: bool) -> None:
    """Print an error as one line on stderr; with --json also as the one document on stdout."""
    sys.stderr.write(one_line(" ".join(str(error).split())) + "\n")
    if as_json:
        # A wrong argument has been a NotFound for those who read this since the first release.
        kind = errors.NotFound if isinstance(error, errors.BadArgument) else type(error)
        fields = {"type": kind.__name__, "message": str(error)}
        if isinstance(error, errors.TieringError):
            fields |= {"operation": error.operation, "subject": error.subject, "cause": error.cause, "hint": error.hint}
        sys.stdout.write(_as_json({"error": fields}))


def _as_json(document: Any) -> str:
    """Write a document as it is; half a character, as in a file's name of another encoding, as JSON spells it."""
    text = json.dumps(document, ensure_ascii=False) + "\n"
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()


def note(text: str) -> None:
    """Say something to the person, on stderr."""
    sys.stderr.write(lines(text) + "\n")


def say(text: str) -> None:
    """Say a text of several lines on stdout, where others would get a table."""
    sys.stdout.write(lines(text) + "\n")


def table_of(title: str, columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> Table:
    """Make a table of any values."""
    return Table(title, columns, [list(row) for row in rows])


def _drawn(table: Table) -> Any:
    """Give it to rich; numbers stand on the right, instants as `2024-01-05 08:00`."""
    from rich.table import Table as Drawn
    from rich.text import Text

    drawn = Drawn(title=Text(lines(table.title)) if table.title else None, title_justify="left", header_style="bold")
    for index, column in enumerate(table.columns):
        cells = [row[index] for row in table.rows]
        is_numeric = bool(cells) and all(isinstance(cell, int | float) or cell is None for cell in cells)
        drawn.add_column(Text(lines(column)), justify="right" if is_numeric else "left", overflow="fold")
    for row in table.rows:
        drawn.add_row(*(Text(shown(value)) for value in row))
    return drawn


def shown(value: Any) -> str:
    """Write a value for people."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return f"{value:,.3f}"
    if isinstance(value, datetime):
        return f"{value.astimezone(UTC):%Y-%m-%d %H:%M}Z"
    return value.isoformat() if isinstance(value, date) else lines(str(value))


def bytes_shown(count: int) -> str:
    """Write a size: `12.3 MB`."""
    size = float(count)
    for letter in ("B", "kB", "MB", "GB"):
        if size < 1000 or letter == "GB":
            return f"{size:,.0f} {letter}" if letter == "B" else f"{size:,.1f} {letter}"
        size /= 1000
    raise AssertionError("unreachable")


@contextmanager
def progress(title: str, total: int | None = None) -> Iterator[Any]:
    """Show a progress bar on a terminal while the body runs; yield `advance(count, text="", total=None)`."""
    if not sys.stderr.isatty():
        yield lambda count=1, text="", total=None: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(one_line(title), total=total)

        def advance(count: int = 1, text: str = "", total: int | None = None) -> None:
            bar.update(task, advance=count, description=one_line(f"{title} {text}".strip()), total=total)

        yield advance
