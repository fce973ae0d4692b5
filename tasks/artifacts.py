"""Publish artifacts to the Prefect UI. The UI renders Markdown, so all user text is escaped here."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, cast
from uuid import UUID

from prefect.artifacts import (
    create_markdown_artifact,
    create_progress_artifact,
    create_table_artifact,
    update_progress_artifact,
)

from tiering.model.text import Link, format_time, markdown
from tiering.process.manual import resolve_citations

ROWS_MAX = 500
"""The maximum number of rows in a table artifact. `tiering explain` shows all rows."""


def artifact_key(*words: str) -> str:
    """Join words into a valid artifact key: lowercase letters, digits and dashes."""
    return re.sub("[^a-z0-9]", "-", "-".join(words).lower())


def format_time_cell(instant: datetime | None) -> str:
    """Format a UTC time to the minute; None becomes an empty cell."""
    return format_time(instant) if instant else ""


def publish_table(rows: Sequence[Mapping[str, Any]], key: str, text: str) -> None:
    """Publish the first ROWS_MAX rows of a table, with a one-line description."""
    cells = []
    for row in rows[:ROWS_MAX]:
        cells.append({name: _escape_cell(value) for name, value in row.items()})
    create_table_artifact(cells, key, markdown(text))


def _escape_cell(value: Any) -> Any:
    if isinstance(value, str):
        return markdown(value)
    return str(value) if isinstance(value, Link) else value


def publish_page(page: str, key: str, text: str | None = None) -> None:
    """Publish a Markdown page. The caller must have escaped user text in it with `markdown`."""
    create_markdown_artifact(resolve_citations(page), key, text and markdown(text))


def start_progress(key: str, text: str) -> Callable[[int, int], None]:
    """Publish a progress bar in the Prefect UI. Return a function that updates it, given the work done and the
    total.
    """
    progress = cast(UUID, create_progress_artifact(0.0, key, markdown(text)))  # typed for async callers too
    last_count = 0

    def advance(done: int, total: int) -> None:
        nonlocal last_count
        total = max(total, 1)
        if done == total or done * 20 // total > last_count * 20 // total:  # steps of 5 %: each update is a request
            update_progress_artifact(progress, 100.0 * done / total)
        last_count = done

    return advance
