"""Lay out tables for the terminal's width without breaking a name, number or timestamp across lines.

A table that is too wide first wraps its long text, then hides its optional columns, and finally prints one block per
row, like psql's expanded display. rich is imported late, so that --json does not wait for it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from tiering.model.text import format_time, lines

GAP = 2
UNWRAPPED = 24
"""A column is never narrowed below this many characters, so shorter cells stay on one line."""
_QUANTITY = re.compile(r"([+-]?\d[\d,.]*(%|( [a-zA-Z/]{1,4}))?)?")


@dataclass(frozen=True, slots=True)
class Table:
    """A table that a command prints on the terminal.

    Attributes:
        optional: The columns that may be hidden on a narrow terminal, least important first.
        keep_empty: Whether to print empty columns, and to print the header if there are no rows.
    """

    title: str
    columns: Sequence[str]
    rows: Iterable[Iterable[Any]]
    optional: Sequence[str] = ()
    keep_empty: bool = False


def format_value(value: Any) -> str:
    """Format a value for a table cell or a message. Timestamps are in UTC: `2024-01-05 08:00Z`.

    Floats and timestamps are rounded, as suits a report. A command that shows a user's data passes it as text.
    """
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int | float):
        return f"{value:,}" if isinstance(value, int) else f"{value:z,.3f}"
    if isinstance(value, datetime):
        return format_time(value.astimezone(UTC)) if value.tzinfo else f"{value:%Y-%m-%d %H:%M}"
    return "" if value is None else lines(str(value))


def print_tables(tables: Sequence[Table], width: int) -> None:
    """Print tables on stdout, with an empty line between them."""
    from rich.console import Console

    console = Console(width=width, markup=False, emoji=False, highlight=False)
    for number, table in enumerate(tables):
        if number:
            console.print()
        for part in _render(table, width):
            console.print(part)


def _render(table: Table, width: int) -> Iterator[Any]:
    from rich.text import Text

    rows = [list(map(format_value, row)) for row in table.rows]
    if not rows and not table.keep_empty:
        yield f"{lines(table.title)}: none" if table.title else "None."
        return
    if table.title:
        yield Text(lines(table.title), style="bold")
    # A column is its header followed by its cells.
    columns = []
    for index, name in enumerate(table.columns):
        columns.append([lines(name), *(row[index] for row in rows)])
    columns = [column for column in columns if table.keep_empty or any(column[1:])]
    for count in range(len(table.optional) + 1):
        visible = [column for column in columns if column[0] not in table.optional[:count]]
        if widths := _fit_widths(visible, width):
            yield _render_grid(visible, widths)
            if hidden := [column[0] for column in columns if column not in visible]:
                yield Text(f"Not shown at this width: {', '.join(hidden)}.", style="dim")
            return
    yield _render_blocks(columns)


def _fit_widths(columns: Sequence[Sequence[str]], width: int) -> list[int]:
    """Choose column widths that fit into `width` characters, narrowing the widest columns first.

    Return an empty list if the columns cannot fit.
    """
    from rich.cells import cell_len

    widths = []
    minimums = []
    for header, *cells in columns:
        line = max((cell_len(line) for cell in cells for line in cell.split("\n")), default=0)
        word = max(map(cell_len, " ".join((header, *cells)).split()), default=1)
        widths.append(min(width, max(line, word, cell_len(header))))
        minimums.append(max(word, min(line, UNWRAPPED)))
    available = width - GAP * (len(columns) - 1)
    if sum(minimums) > available:
        return []
    while sum(widths) > available:
        widths[max((i for i, minimum in enumerate(minimums) if widths[i] > minimum), key=widths.__getitem__)] -= 1
    return widths


def _render_grid(columns: Sequence[Sequence[str]], widths: Sequence[int]) -> Any:
    import rich.box
    import rich.table

    grid = rich.table.Table(box=rich.box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, GAP - 1, 0, 0))
    for (header, *cells), width in zip(columns, widths, strict=True):
        is_numeric = all(map(_QUANTITY.fullmatch, cells))
        grid.add_column(header, justify="right" if is_numeric else "left", width=width, overflow="fold")
    for row in zip(*(column[1:] for column in columns), strict=True):
        grid.add_row(*row)
    return grid


def _render_blocks(columns: Sequence[Sequence[str]]) -> Any:
    import rich.table

    blocks = rich.table.Table.grid(padding=(0, GAP))
    blocks.add_column(style="bold", overflow="fold")
    blocks.add_column(overflow="fold")
    headers, *rows = zip(*columns, strict=True)
    for number, row in enumerate(rows or [("",) * len(headers)]):
        if number:
            blocks.add_row()
        for header, cell in zip(headers, row, strict=True):
            blocks.add_row(header, cell)
    return blocks
