"""Print results on stdout, as one JSON document or as tables, and everything else on stderr."""

from __future__ import annotations

import json
import logging
import re
import shutil
import sys
import textwrap
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import typer

from tiering import errors
from tiering.cli.table import Table as Table
from tiering.cli.table import print_tables
from tiering.model.plain import plain as plain
from tiering.model.text import PROGRESS_LOGGER, lines, log_record, one_line
from tiering.process.manual import resolve_citations

FAILED = 1
BAD_ARGUMENTS = 2
DIFFERENCES = 3
PIPE_COLUMNS = 200
"""The width of output that does not go to a terminal, unless COLUMNS is set."""


def exit_code(error: errors.TieringError) -> int:
    """Return the exit code for an error: 2 for invalid arguments or configuration, and 1 for anything else."""
    from tiering.query.plan import BadQuery

    is_usage = isinstance(error, errors.SettingsError | errors.PolicyError | errors.BadArgument | BadQuery)
    return BAD_ARGUMENTS if is_usage else FAILED


def prepare_logging() -> None:
    """Send warnings and errors of all loggers, and the progress of long work, to stderr."""
    logging.setLogRecordFactory(log_record)
    handler = logging.StreamHandler()
    # On the handler, because Great Expectations lowers its own loggers' level.
    handler.addFilter(lambda record: record.levelno >= logging.WARNING or record.name == PROGRESS_LOGGER)
    logging.getLogger(PROGRESS_LOGGER).setLevel(logging.INFO)
    logging.basicConfig(handlers=[handler], format="%(levelname)s %(name)s: %(message)s")


def emit(document: Any, as_json: bool, *tables: Table) -> None:
    """Print a command's result on stdout: `document` as JSON if `as_json` is true, and otherwise `tables`."""
    if as_json:
        sys.stdout.write(_as_json(plain(document)))
    elif tables:
        print_tables(tables, _terminal_width())
    sys.stdout.flush()


def emit_text(document: Any, as_json: bool, text: str, *, wrap: bool = False) -> None:
    """Print a command's result on stdout: `document` as JSON if `as_json` is true, and otherwise `text`."""
    if as_json:
        emit(document, as_json)
    else:
        print_text(text, wrap=wrap)


def record_table(title: str, fields: Mapping[str, Any]) -> Table:
    """Build a one-row output table whose column headers are the keys of `fields`."""
    return Table(title, [name.replace("_", " ") for name in fields], [fields.values()])


def _as_json(document: Any) -> str:
    """Serialise a document without escaping non-ASCII text, except lone surrogates (as in undecodable file names)."""
    text = json.dumps(document, ensure_ascii=False) + "\n"
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()


def print_text(text: str, *, wrap: bool = False) -> None:
    """Print a result that is text rather than a table on stdout. `wrap` applies only on a terminal."""
    sys.stdout.write((_wrap(lines(text)) if wrap and sys.stdout.isatty() else lines(text)) + "\n")


def print_error(error: BaseException, as_json: bool) -> None:
    """Print an error as one line on stderr. If `as_json` is true, also print it as JSON on stdout."""
    note(" ".join(str(error).split()))
    if as_json:
        fields = {"type": type(error).__name__, "message": str(error)}
        if isinstance(error, errors.TieringError):
            fields |= {"operation": error.operation, "subject": error.subject, "cause": error.cause}
            fields["hint"] = resolve_citations(error.hint)
        sys.stdout.write(_as_json({"error": fields}))


def exit_on_problems(problems: Collection[object], code: int = FAILED) -> None:
    """If there are problems, print each on stderr and exit with `code`."""
    for problem in problems:
        note(str(problem))
    if problems:
        raise typer.Exit(code)


def note(text: str) -> None:
    """Print a message on stderr. Long lines are wrapped only on a terminal, so that logs can be searched."""
    text = resolve_citations(text)
    sys.stderr.write((_wrap(lines(text)) if sys.stderr.isatty() else lines(text)) + "\n")


def notes(messages: Iterable[object]) -> None:
    """Print each message on stderr."""
    for message in messages:
        note(str(message))


def _wrap(text: str) -> str:
    """Wrap each line at spaces, but not inside backticks: a command must stay whole to be copied."""
    wrapper = textwrap.TextWrapper(
        _terminal_width(), subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )
    joined = re.sub("`[^`\n]*`", lambda code: code[0].replace(" ", "\0"), text)
    return "\n".join(map(wrapper.fill, joined.split("\n"))).replace("\0", " ")


def _terminal_width() -> int:
    return shutil.get_terminal_size((PIPE_COLUMNS, 0)).columns


@contextmanager
def progress(title: str, total: int | None = None) -> Iterator[Any]:
    """Show a progress bar on the terminal during the `with` block, and yield a function that updates it.

    `advance(count, text, total)` adds `count` to the bar's position. `advance(done=…)` sets the position instead.
    """
    if not sys.stderr.isatty():
        yield lambda count=1, text="", total=None, done=None: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    description = TextColumn("{task.description}", markup=False)
    columns = (SpinnerColumn(), description, BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(one_line(title), total=total)

        def advance(count: int = 1, text: str = "", total: int | None = None, done: int | None = None) -> None:
            bar.update(
                task, advance=count, completed=done, description=one_line(f"{title} {text}".strip()), total=total
            )

        yield advance
