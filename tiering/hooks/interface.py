"""The types that hooks return."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Protocol

from tiering.model import Dataset, Unit

if TYPE_CHECKING:
    from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class DatasetTraits:
    """The properties of a dataset that no policy can set. The defaults are those of an ordinary dataset.

    Attributes:
        expires: whether its policy must have a retention. Otherwise it must have none.
        compacts_small_files: whether compaction combines its small lake files.
        unique_texts, blob_column: the options of `write_parquet` for its lake files.
    """

    expires: bool = True
    compacts_small_files: bool = True
    unique_texts: tuple[str, ...] = ()
    blob_column: str = ""


@dataclass(frozen=True, slots=True)
class SeedResult:
    """What seeding added to one dataset."""

    dataset: str
    units: int
    units_left_alone: int
    rows: int


class SampleData(Protocol):
    """Deterministic data for the shipped datasets. Its contents can be computed without a store."""

    def load(self, stores: Stores, now: datetime, data_class: str) -> list[SeedResult]:
        """Write the data of one class into the hot tier."""

    def has_history(self, dataset: Dataset) -> bool:
        """Return whether it has units for a tiered dataset."""

    def units(self, dataset: Dataset, now: datetime) -> list[Unit]:
        """List a dataset's units, oldest first."""

    def user_names(self) -> set[str]:
        """Return all users. Each has rows in the state tables."""

    def users_in_unit(self, dataset: Dataset, unit: Unit, now: datetime) -> frozenset[str]:
        """Return the users who have rows in a unit."""

    def files_per_unit(self, dataset: Dataset) -> int:
        """Return the number of files in each unit of a files dataset."""
