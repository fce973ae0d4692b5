"""Inspect the data that is still in a dataset's hot tier, for example to find the time of the newest row.

The dataset may be a PostgreSQL table, a MongoDB collection or a set of files. Nothing is written.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from datetime import datetime
from typing import ClassVar, override

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import lifecycle
from tiering.lifecycle import documents
from tiering.lifecycle.planning import survey_hot_table
from tiering.model import Dataset, Residence, Tier
from tiering.model.document_time import time_field
from tiering.model.kinds import select_by_kind
from tiering.model.table_time import off_clock, time_of
from tiering.monitor.plan.data_map import UnitTotal
from tiering.monitor.plan.freshness import NewestRow
from tiering.policy import trading_names
from tiering.stores.ledger.survey import estimate_row_counts, tables_with_pages
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions, time_survey
from tiering.stores.postgres.connection import fetch_one, fetch_value, identifier
from tiering.stores.postgres.rows.catalog import count_pages


@dataclass(frozen=True)
class HotTier(ABC):
    """A read-only interface to a dataset's hot data, with a subclass each for tables, collections and files."""

    stores: Stores
    dataset: Dataset
    surveys_moved_units: ClassVar[bool] = False

    def is_configured(self) -> bool:
        """Return whether the settings have the address of the database that holds this hot tier."""
        return True

    @abstractmethod
    def survey(self) -> tuple[list[Residence], datetime | None]:
        """List the dataset's time ranges that have data in the hot tier, and return the newest row's time too."""

    def newest_row(self, *, scan_until: datetime | None = None) -> NewestRow | None:
        """Return the time of the dataset's newest row, or None if there is no row.

        For a large table, the result may be an estimate. If `scan_until` is given, a table with timestamps is instead
        searched for its newest row up to that time.
        """
        return None


class _HotTableTier(HotTier):
    @override
    def survey(self) -> tuple[list[Residence], datetime | None]:
        hot, waiting, newest = survey_hot_table(self.stores, self.dataset, is_routine=True)
        return [*hot, *(Residence(unit, Tier.HOT, "", row_count=count) for unit, count in waiting)], newest

    @override
    def newest_row(self, *, scan_until: datetime | None = None) -> NewestRow | None:
        root = self.dataset.root  # a child's rows have their parent's time
        rows: list[NewestRow] = []
        with self.stores.hot.transaction("inspect", root.name, read_only=True) as connection:
            attached = [part.name for part in partitions.list_partitions(connection, root, partitions.hot_parent(root))]
            tables = (
                tables_with_pages(connection, attached)
                if attached
                else partitions.existing_relations(connection, [root.hot_table])
            )
            for table in reversed(tables):
                is_late = table == partitions.late_partition(connection, root)
                last_row = None if scan_until else _estimate_last_row(connection, table, root)
                last_row = last_row or _last_row(connection, table, root, scan_until)
                if last_row:
                    rows.append(last_row)
                if last_row and not is_late:
                    break
        return max(rows, key=lambda row: row.at, default=None)


class _HotDocumentTier(HotTier):
    @override
    def is_configured(self) -> bool:
        return self.stores.has_hot_mongo

    @override
    def survey(self) -> tuple[list[Residence], datetime | None]:
        return documents.list_hot_units(self.stores, self.dataset, is_routine=True)

    @override
    def newest_row(self, *, scan_until: datetime | None = None) -> NewestRow | None:
        newest_at = self.stores.hot_documents.newest_time(self.dataset.hot_collection, time_field(self.dataset))
        return NewestRow(newest_at) if newest_at else None


class _HotFileTier(HotTier):
    surveys_moved_units = True

    @override
    def survey(self) -> tuple[list[Residence], datetime | None]:
        return lifecycle.survey_files(self.stores, self.dataset)


def hot_tier_of(stores: Stores, dataset: Dataset) -> HotTier:
    """Return the object that inspects a dataset's hot tier, for a table, a collection or files."""
    return select_by_kind(
        dataset,
        table=_HotTableTier(stores, dataset),
        documents=_HotDocumentTier(stores, dataset),
        files=_HotFileTier(stores, dataset),
    )


def measure_child_table(stores: Stores, child: Dataset) -> UnitTotal:
    """Estimate the number and size of the rows that are still in a child dataset's own table.

    `HotTier.survey` does not count these rows. It counts only the child rows whose parent row has already been moved
    out of the parent table.
    """
    with stores.hot.transaction("measure", child.name, read_only=True) as connection:
        tables = lifecycle.list_leaf_tables(connection, child.table)
        is_large = count_pages(connection, child.table) > time_survey.SMALL_PAGES_MAX
        rows = round(lifecycle.read_row_estimate(connection, child.table)) if is_large else 0
        rows = rows or sum(estimate_row_counts(connection, tables).values())
        return UnitTotal(rows=rows, size_bytes=sum(partitions.size_bytes(connection, table) for table in tables))


def _estimate_last_row(connection: Connection, name: str, dataset: Dataset) -> NewestRow | None:
    estimate = time_survey.estimate_newest(connection, name, dataset)
    if estimate is None:
        return None
    newest, table = estimate
    market = None
    if trading_names.has_trading_hours(dataset):
        heap = table.heaps[-1]
        statement = sql.SQL("SELECT {}::text FROM {} WHERE {} ORDER BY {} DESC LIMIT 1").format(
            sql.Identifier(trading_names.MARKET_COLUMN),
            identifier(heap.name),
            time_survey.last_rows_condition(connection, heap),
            sql.Identifier(dataset.time_column),
        )
        market = fetch_value(connection, statement)
    if table.page_count <= time_survey.SMALL_PAGES_MAX:
        return NewestRow(off_clock(dataset, newest), market or "")
    insert_count = sum(heap.insert_count for heap in table.heaps)
    has_free_space = any(heap.change_count for heap in table.heaps)
    return NewestRow(off_clock(dataset, newest), market or "", insert_count, has_free_space)


def _last_row(connection: Connection, table: str, dataset: Dataset, until: datetime | None) -> NewestRow | None:
    dated: sql.Composable = partitions.dated_condition(dataset)
    if until:
        dated = sql.SQL("{} AND {} <= {}").format(dated, sql.Identifier(dataset.time_column), sql.Literal(until))
    row = fetch_one(
        connection,
        sql.SQL("SELECT {ts}, {market}::text FROM {t} WHERE {dated} ORDER BY {ts} DESC LIMIT 1").format(
            ts=sql.Identifier(dataset.time_column),
            market=sql.Identifier(trading_names.MARKET_COLUMN)
            if trading_names.has_trading_hours(dataset)
            else sql.Literal(""),
            t=identifier(table),
            dated=dated,
        ),
    )
    return NewestRow(off_clock(dataset, at), row[1]) if row and (at := time_of(dataset, row[0])) else None
