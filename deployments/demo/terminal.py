"""The demo's output: numbered steps and their results, at most 100 columns wide."""

from __future__ import annotations

import itertools
import shutil
import textwrap
from collections.abc import Iterable, Sequence

from rich.console import Console

COLUMNS = max(60, min(100, shutil.get_terminal_size((100, 24)).columns))
INDENT = "   "

out = Console(highlight=False, markup=False, emoji=False, width=COLUMNS)
_numbers = itertools.count(1)


def step(title: str) -> None:
    """Begin the next step."""
    out.print()
    _print_wrapped(f"{next(_numbers)}. {title}", "", "bold")


def say(*lines: str) -> None:
    """Print results of the current step."""
    _print_wrapped("\n".join(lines), INDENT, "")


def progress(name: str, text: str) -> None:
    """Print a progress message from a server, an installation or a flow run."""
    _print_wrapped(f"{name}: {text}", INDENT, "dim")


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print rows in columns: the first aligned left, the others right."""
    cells = [list(head), *(list(map(str, row)) for row in rows)]
    first_width, *other_widths = (max(map(len, column)) for column in zip(*cells, strict=True))
    for row in cells:
        line = "  ".join([row[0].ljust(first_width), *map(str.rjust, row[1:], other_widths, strict=False)])
        out.print(f"{INDENT}  {line}", style="underline" if row is cells[0] else "", soft_wrap=True)


def _print_wrapped(text: str, indent: str, style: str) -> None:
    wrapper = textwrap.TextWrapper(COLUMNS, indent, indent + INDENT, break_long_words=False, break_on_hyphens=False)
    out.print("\n".join(map(wrapper.fill, text.splitlines())), style=style, soft_wrap=True)
