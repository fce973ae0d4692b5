"""What an erasure needs from a kind of dataset. The lake is the same for all kinds (lake.py)."""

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
from tiering.stores.opening import Stores


class ErasureEffects(Protocol):
    """Finds and erases a person in the hot and warm stores."""

    def find(self, stores: Stores, dataset: Dataset, locator: RowLocator) -> list[PersonRows]:
        """Find the places that contain the people's rows, and count them per unit."""

    def require_no_conflict(self, stores: Stores, dataset: Dataset, people: Sequence[DataSubject]) -> None:
        """Refuse if part of a person's data would remain because that part lacks the subject field."""

    def find_erased(self, stores: Stores, dataset: Dataset, match: Callable[[Subjects], set[str]]) -> set[str]:
        """Pass all subject values to `match`, some at a time, and return the names that it has chosen."""

    def times_after(
        self, stores: Stores, dataset: Dataset, places: Sequence[PersonRows], locator: RowLocator, until: datetime
    ) -> Iterator[tuple[DataSubject, datetime]]:
        """Yield the times of the people's rows in these places that are dated after `until`."""

    def erase(
        self,
        stores: Stores,
        dataset: Dataset,
        places: Sequence[PersonRows],
        locator: RowLocator,
        erasures: RunningErasures,
        spared: SparedRanges,
        actor: str,
    ) -> None:
        """Erase the people from these places, except in the spared time ranges."""


def effects_of(dataset: Dataset) -> ErasureEffects:
    """Choose the effects for a dataset that has a data subject."""
    table: ErasureEffects = TableErasure()
    documents: ErasureEffects = DocumentErasure()
    return select_by_kind(dataset, table=table, documents=documents, files=None)
