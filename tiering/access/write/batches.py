"""Group concurrent `analytical` (buffered) writes into batches, each of which becomes one journal record."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tiering import errors
from tiering.access.stores.mongo import pack_documents
from tiering.model import Dataset
from tiering.stores.postgres.copy_text import encode_rows

LOOKUP_SECONDS_MAX = 5.0


@dataclass(slots=True)
class WriteBatch:
    """The rows written to a dataset at the same time, and the callers that wait for them."""

    dataset: Dataset
    columns: tuple[str, ...]
    types: tuple[str, ...]
    budget: float
    rows: list[Any] = field(default_factory=list)
    callers: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    """The index of each caller's first row, and its future."""

    is_complete: bool = False
    """Whether the rows include every column, so that there is no need to check if their time range has moved."""

    created_at: float = field(default_factory=time.monotonic)

    def lookup_seconds(self, now: float) -> float:
        """Return the timeout for looking up the current database versions of this batch's rows.

        The time that the batch has spent waiting for earlier batches is deducted.
        """
        seconds = min(self.budget / 2, LOOKUP_SECONDS_MAX)
        return max(self.created_at + seconds - now, seconds / 10)

    def join(self, values: Sequence[Any], caller: asyncio.Future[None]) -> asyncio.Future[None]:
        """Add a caller's rows, and return its future."""
        self.callers.append((len(self.rows), caller))
        self.rows += values
        return caller

    def encode_body(self) -> bytes:
        """Encode the rows for the journal."""
        return encode_rows(self.rows, self.types, self.columns) if self.columns else pack_documents(self.rows)

    def split_by_caller(self) -> list[WriteBatch]:
        """Split into one part for each caller."""
        ends = [begin for begin, _ in self.callers[1:]] + [len(self.rows)]
        return [
            WriteBatch(self.dataset, self.columns, self.types, self.budget, self.rows[begin:end], [(0, caller)])
            for (begin, caller), end in zip(self.callers, ends, strict=True)
        ]

    def resolve_callers(self, problem: errors.TieringError | None) -> None:
        """Complete the future of every waiting caller, with `problem` as its exception if given."""
        for _, caller in self.callers:
            if not caller.done():  # otherwise it was cancelled
                if problem is None:
                    caller.set_result(None)
                else:
                    caller.set_exception(problem)
