"""Track the tables that a repair covers, and the foreign keys among them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from tiering.model import Dataset, Form
from tiering.model.repair import RowState
from tiering.repair import plan
from tiering.repair.stores import catalog
from tiering.repair.stores.references import Reference
from tiering.repair.stores.selection import RowSelection
from tiering.stores.opening import Stores
from tiering.stores.postgres.rows.catalog import ForeignKey

OWN_SCHEMAS = ("warm", "tiering", "tiering_stage", "tier_trash")


@dataclass
class TableGraph:
    """The rows selected for a repair in each table, and the foreign keys along which more rows are selected.

    Attributes:
        keys: All foreign keys in the restored backup, as (referenced table, key) pairs.
        selections: The selected rows of each table. The first entry is the table that the user asked to repair.
    """

    keys: Sequence[tuple[str, ForeignKey]] = ()
    selections: dict[str, RowSelection] = field(default_factory=dict)

    @property
    def references(self) -> list[Reference]:
        """The foreign keys whose child and parent tables are both part of the repair."""
        return [
            Reference(self.selections[key.table], self.selections[parent], key)
            for parent, key in self.keys
            if parent in self.selections and key.table in self.selections
        ]

    def list_components(self) -> list[list[RowSelection]]:
        """List the tables' selections in groups, parents first. Tables in a foreign key cycle share a group."""
        parents: dict[str, list[str]] = {table: [] for table in self.selections}
        for reference in self.references:
            parents[reference.key.table].append(reference.parent.shape.name)
        return [list(map(self.selections.__getitem__, tables)) for tables in plan.order_components(parents)]

    def list_cycle(self, component: Sequence[RowSelection]) -> list[Reference]:
        """List the foreign keys among those tables in the group `component` that have missing rows."""
        tables = {selection.shape.name for selection in component if selection.has_rows(RowState.MISSING)}
        return [link for link in self.references if {link.key.table, link.parent.shape.name} <= tables]

    def spread(self, step: Callable[[Reference], int], *, is_upward: bool = False) -> None:
        """Propagate a change along the foreign keys, from parents to children or, if `is_upward`, the other way.

        `step` is called for each foreign key, and again whenever another step has changed that key's source table.
        """
        references = self.references
        tables = list(self.selections)
        while tables:
            table = tables.pop(0)
            for reference in references:
                ends = [reference.parent.shape.name, reference.child.shape.name]
                source, target = reversed(ends) if is_upward else ends
                if source == table and step(reference) and target not in tables:
                    tables.append(target)


def find_dataset(stores: Stores, table: str) -> Dataset | None:
    """Return the dataset whose table in the hot tier is `table`, or None."""
    datasets = (dataset for dataset in stores.policies.datasets if dataset.form is Form.TABLE)
    return next((dataset for dataset in datasets if dataset.hot_table == table), None)


def is_own_table(stores: Stores, table: str) -> bool:
    """Return whether `table` is one of Tiering's internal tables, rather than one of the application's."""
    schema = table.partition(".")[0]
    is_companion = schema == "hot" and table.endswith(("_late", "_sealed")) and not find_dataset(stores, table)
    return is_companion or schema in OWN_SCHEMAS


def read_owner_keys(stores: Stores) -> list[tuple[str, ForeignKey]]:
    """List the application's foreign keys as (referenced table, key) pairs.

    A partition that was moved out keeps its foreign keys. These are omitted, because its rows belong to its dataset.
    """
    return [
        (parent, key) for parent, key in catalog.read_foreign_keys(stores.hot) if not is_own_table(stores, key.table)
    ]
