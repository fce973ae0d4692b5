"""Define the interface through which an erasure works on both PostgreSQL tables and MongoDB collections.

Parquet files are not part of this interface, because lake.py handles them in the same way for both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Protocol

from tiering.erasure.documents import DocumentErasure
from tiering.erasure.locator import RowLocator
from tiering.erasure.plan import DataSubject, PersonRows, RunningErasures, SparedRanges, Subjects
from tiering.erasure.tables import TableErasure
from tiering.model import Dataset
from tiering.model.kinds import select_by_kind
from tiering.model.subjects import SubjectColumn
from tiering.stores.opening import Stores


class ErasureEffects(Protocol):
    """The operations for finding and erasing people in a database, implemented for PostgreSQL and for MongoDB."""

    def find(self, stores: Stores, column: SubjectColumn, locator: RowLocator) -> list[PersonRows]:
        """Find the tables or collections that contain the people's rows, and count the rows per time range."""

    def require_no_conflict(self, stores: Stores, column: SubjectColumn, people: Sequence[DataSubject]) -> None:
        """Raise an error if some of a person's data would be missed because it lacks the user ID field."""

    def visit_subjects(self, stores: Stores, column: SubjectColumn, visit: Callable[[Subjects], None]) -> None:
        """Read all user IDs that are stored in `column`, and pass them in batches to the callback `visit`."""

    def find_equal_texts(
        self, stores: Stores, column: SubjectColumn, names: Sequence[str], texts: Sequence[str]
    ) -> list[tuple[int, str]]:
        """Find the `texts` that equal one of the `names` under the column's collation, as (name index, text) pairs."""

    def times_after(
        self, stores: Stores, column: SubjectColumn, places: Sequence[PersonRows], locator: RowLocator, until: datetime
    ) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield (person, timestamp) for the people's rows in the given locations that are dated after `until`."""

    def erase(
        self,
        stores: Stores,
        column: SubjectColumn,
        places: Sequence[PersonRows],
        locator: RowLocator,
        erasures: RunningErasures,
        spared: SparedRanges,
        actor: str,
    ) -> None:
        """Delete the people's rows from the given tables or collections, except in the time ranges `spared`."""


def effects_of(dataset: Dataset) -> ErasureEffects:
    """Return the object that erases people from this dataset's database, which is PostgreSQL or MongoDB."""
    table: ErasureEffects = TableErasure()
    documents: ErasureEffects = DocumentErasure()
    return select_by_kind(dataset, table=table, documents=documents, files=None)
