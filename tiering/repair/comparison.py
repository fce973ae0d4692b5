"""The interface for comparing a restored backup with production and writing rows back, in `tiering repair`.

tables.py implements the interface for PostgreSQL tables, and documents.py implements it for MongoDB collections.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from tiering.model import Dataset, Unit
from tiering.model.backup import StoreName
from tiering.model.repair import ExampleRow, RepairRequest, TableDifference
from tiering.stores.opening import Stores

UNFINISHED_PREFIX = "tiering_repair_"
"""The name prefix of a table or collection that a repair is still creating."""
NOT_HOT = "the row to replace has moved, or was deleted after the comparison"
REFUSALS_MAX = 25
"""After this many consecutive rows fail with the same error, the repair skips the rest of that table."""
NOT_TRIED = f"not tried, after {REFUSALS_MAX} in a row had failed"
UNKNOWN_NAME = (
    "There is no %s %s today. Unless it was dropped, stop this repair, and check its name and `--collection`."
)


@dataclass
class Comparison(ABC):
    """Compares the selected rows of a restored backup with production, and tracks each row's `RowState`.

    Attributes:
        stores: The connections to production.
        side: The connections to the temporary servers with the restored backup. They use production's Parquet files.
        obstacles: The reasons why the repair must not write any rows, or any more rows.
        unchecked: The data that the mistake may have affected, but that the comparison does not cover.
    """

    stores: Stores
    side: Stores
    request: RepairRequest
    restored_stores: Sequence[StoreName]
    restored_at: datetime
    now: datetime
    warnings: list[str] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)

    @property
    @abstractmethod
    def datasets(self) -> list[Dataset]:
        """The datasets of the policy file whose tables or collections are being compared."""

    @property
    def personal_datasets(self) -> list[Dataset]:
        """The datasets whose `subject` column is used to tell which compared rows belong to erased people."""
        return [dataset for dataset in self.datasets if dataset.subject]

    @abstractmethod
    def compare(self) -> None:
        """Select the rows in the restored backup, and look each one up in production, which is only read."""

    @abstractmethod
    def recheck_moved(self) -> None:
        """Exclude missing rows that were inserted again after `compare` and have already moved out of the hot tier."""

    @abstractmethod
    def exclude(self, is_erased: Callable[[str], object]) -> None:
        """Exclude the rows of erased people, and expired rows, from the repair."""

    @abstractmethod
    def exclude_due_tenants(self, dataset: Dataset, column: str, is_due: Callable[[str, datetime], bool]) -> None:
        """Exclude missing rows that are past their tenant's retention period. `column` holds the tenant."""

    @abstractmethod
    def inspect(self) -> None:
        """Decide which rows are still to be written after the exclusions, and find any `obstacles` to that."""

    @abstractmethod
    def verify(self) -> None:
        """Look up the written rows in all tiers again, and flag those that differ from the restored backup."""

    @abstractmethod
    def read_flagged_keys(self) -> dict[str, list[str]]:
        """Return, by table, the first keys whose rows still differ after the repair, or that seem to be reused."""

    @abstractmethod
    def summarize(self) -> list[TableDifference]:
        """Return, for each compared table, how many rows are missing, changed, written and so on."""

    @abstractmethod
    def read_examples(self) -> list[ExampleRow]:
        """Return a few rows of the requested table that differ between the backup and production."""

    @abstractmethod
    def write_back(self) -> None:
        """Recreate dropped tables, and write the chosen rows that the hot tier accepts. Can be repeated."""

    @abstractmethod
    def find_blocking_units(self, dataset: Dataset, units: Sequence[Unit]) -> list[Unit]:
        """Return the time ranges that must be moved back to the hot tier before the repair can finish.

        These ranges contain a row to replace, or the parent of a row that is still to be written.
        """

    @abstractmethod
    def write_copy(self) -> None:
        """Write the missing and changed rows to the new table or collection that `--into` names."""
