"""Classes that describe what a query fetches from each kind of source.

There is one subclass of `DatasetScan` each for tiered PostgreSQL tables, ordinary PostgreSQL tables and MongoDB
collections.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import override

from tiering.lifecycle.plan import plan_columns
from tiering.lifecycle.schema import read_layout
from tiering.model import Column, Dataset, Kind
from tiering.model.kinds import select_by_kind
from tiering.query import tables
from tiering.query.cascades import load_remaining_rows
from tiering.query.defaults import lake_defaults
from tiering.query.engine import (
    BoundFilter,
    ColumnDefaults,
    DatasetScan,
    Progress,
    quote_identifier,
)
from tiering.query.plan.aggregates import AggregateSummary, find_summary
from tiering.query.plan.syntax import Node
from tiering.query.staging import fill_table
from tiering.query.stores import duck
from tiering.query.tables import ScannedUnits, StatementSnapshot
from tiering.stores.bson.columns import ID_COLUMN, MD5_COLUMN, RAW_COLUMN, document_columns
from tiering.stores.opening import Stores
from tiering.stores.postgres.partitions import described_columns


class TableScan(DatasetScan):
    """Describes which columns and rows a query fetches from a PostgreSQL table."""

    @staticmethod
    @override
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        return read_layout(stores, dataset).live

    def load_rows(
        self, engine: duck.Connection, stores: Stores, snapshot: StatementSnapshot, progress: Progress
    ) -> ScannedUnits:
        """Copy the table's hot and warm rows from PostgreSQL into DuckDB.

        Raises NotFound if a table was renamed or rewritten after `snapshot` was taken.
        """
        return load_remaining_rows(engine, stores, snapshot, self, progress)

    @override
    def find_summary(self, select: Node) -> AggregateSummary | None:
        return find_summary(select, self.visible_columns, self.dataset.table_key or self.dataset.key)

    @override
    def lake_defaults(self, engine: duck.Connection, stores: Stores, files: Sequence[str]) -> ColumnDefaults:
        return lake_defaults(engine, stores, self, files)

    @property
    @override
    def rewritten_columns(self) -> list[str]:
        return [column.name for column in self.visible_columns if column.kind is Kind.EXACT_TEXT]

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return self.dataset.key


@dataclass(frozen=True, slots=True)
class UntieredScan(TableScan):
    """Describes what a query fetches from an ordinary PostgreSQL table, whose rows are never moved to another tier."""

    is_empty: bool = False

    @staticmethod
    @override
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
            return plan_columns(described_columns(connection, dataset.hot_table))

    @override
    def load_rows(
        self, engine: duck.Connection, stores: Stores, snapshot: StatementSnapshot, progress: Progress
    ) -> ScannedUnits:
        for place in ("late", "hot", "sealed", "warm"):
            fill_table(engine, self, place, (), progress)
        if not self.is_empty:
            tables.load_untiered_rows(engine, snapshot.hot, self, progress)
        return ScannedUnits([], [])

    @override
    def without_rows(self) -> DatasetScan:
        return replace(self, is_empty=True)

    @override
    def find_summary(self, select: Node) -> AggregateSummary | None:
        return None


class DocumentScan(DatasetScan):
    """Describes which fields and documents a query fetches from a MongoDB collection.

    The columns with a document's raw BSON and its MD5 hash exist only if the statement mentions them.
    """

    @staticmethod
    @override
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        select_json = json.dumps(select)
        columns = list(document_columns(dataset))
        if f'"{RAW_COLUMN}"' not in select_json:
            columns = [column for column in columns if column.name != RAW_COLUMN]
        if f'"{MD5_COLUMN}"' in select_json:
            columns.append(Column(MD5_COLUMN, "text", Kind.TEXT))
        return tuple(columns)

    @property
    @override
    def pushed_bounds(self) -> tuple[BoundFilter, ...]:
        from tiering.query.document_filters import choose_bounds  # imports MongoDB's driver

        time_bounds = [bound for bound in self.bounds if bound.column == self.dataset.time_column]
        return (*time_bounds, *choose_bounds(self))

    @override
    def superseded_tests(self, engine: duck.Connection) -> list[str]:
        table = quote_identifier(f"{self.dataset.name} superseded")
        time = quote_identifier(self.dataset.time_column)
        edges = f"(SELECT begins FROM {table} UNION SELECT ends FROM {table}) AS edges (edge)"
        texts = [text for (text,) in engine.execute(f"SELECT edge::VARCHAR FROM {edges} ORDER BY edge DESC").fetchall()]
        if not texts:
            return []
        # Rounding a time down to the edge of a range turns the test into an IN, through which DuckDB streams the rows.
        cases = " ".join(f"WHEN r.{time} >= TIMESTAMPTZ '{text}' THEN TIMESTAMPTZ '{text}'" for text in texts)
        hidden = f"SELECT _id, edge FROM {table} JOIN {edges} ON edge >= begins AND edge < ends"
        return [f"((r._id, CASE {cases} ELSE TIMESTAMPTZ 'infinity' END) IN ({hidden})) IS NOT TRUE"]

    @property
    @override
    def rewritten_columns(self) -> list[str]:
        return [ID_COLUMN, *(field.name for field in self.dataset.fields if field.kind is Kind.EXACT_TEXT)]

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return ("_id",)


def scan_class_of(dataset: Dataset) -> type[DatasetScan]:
    """Return the DatasetScan subclass for a dataset: tiered table, untiered table or MongoDB collection."""
    if not dataset.is_tiered:
        return UntieredScan
    return select_by_kind(dataset, table=TableScan, documents=DocumentScan, files=None)
