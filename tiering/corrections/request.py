"""The values that the parts of a delete share: the request, and the rows to delete from one unit."""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass, field
from datetime import datetime

from tiering.lifecycle import MoveContext
from tiering.lifecycle.schema import ColumnLayout
from tiering.model import Dataset, Unit
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import MoveRecord, TrashRecord, UnitRecord
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class DeleteRequest:
    """The parameters of one delete, shared by all units that it affects.

    Each of its moves records `number` and `details`. The number is also part of the names of its trash.
    """

    stores: Stores
    dataset: Dataset
    number: int
    now: datetime
    actor: str
    reason: str
    read_layout: Callable[[Dataset], ColumnLayout]
    details: MoveDetails = field(default_factory=MoveDetails)

    def move_context(self, record: MoveRecord) -> MoveContext:
        """Return the context for a move of the dataset."""
        return MoveContext(self.stores, self.dataset, record, self.now, self.actor, self.read_layout)


@dataclass(frozen=True, slots=True)
class DeleteSelection:
    """The selected keys of one unit, and the state in which the condition was known to hold for them.

    Attributes:
        home: the unit's ledger record; None while it is hot. If the unit has another copy by now, nothing is deleted.
        versions: digests of the rows that can change in place. A row with another digest was written since, and stays.
        hot_child_count: the rows of a child that go with their hot parents, and so need no keys.
    """

    unit: Unit
    keys: Set[bytes]
    home: UnitRecord | None
    versions: Set[bytes]
    hot_child_count: int = 0


@dataclass(frozen=True, slots=True)
class TrashedRows:
    """The rows that a delete took from one unit: its move, their trash, and the unit's present record."""

    context: MoveContext
    item: TrashRecord
    record: UnitRecord | None


def is_same_copy(record: UnitRecord | None, other: UnitRecord | None) -> bool:
    """Return whether two records of a unit name the same copy. None is a hot unit."""
    if record is None or other is None:
        return record is other
    return (record.unit, record.tier, record.location) == (other.unit, other.tier, other.location)
