"""What a query does differently for tables and for documents."""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from typing_extensions import override

from tiering import errors
from tiering.lifecycle.schema.columns import read_layout
from tiering.model import Column, Dataset, Form, Kind
from tiering.query import tables
from tiering.query.defaults import lake_defaults, report_value_changes
from tiering.query.engine import KINDS_WITH_SPECIALS, ColumnDefaults, DatasetScan, Progress, quote_identifier
from tiering.query.plan.aggregates import AggregateSummary, find_summary
from tiering.query.plan.syntax import Node
from tiering.query.replicas import open_replica
from tiering.stores.bson.columns import MD5_COLUMN, RAW_COLUMN, document_columns
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)


class TableScan(DatasetScan):
    """A scan of a PostgreSQL table."""

    @staticmethod
    @override
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        return read_layout(stores, dataset).live

    @override
    def fetch(self, engine: Any, stores: Stores, progress: Progress) -> list[datetime]:
        with report_value_changes(stores, self):
            return tables.fetch(engine, stores, self, progress)

    @override
    def fetch_from_replica(self, engine: Any, stores: Stores, progress: Progress) -> list[datetime] | None:
        if self.dataset.append_only:  # without a key, a row that moves between two snapshots would count twice
            return None
        with open_replica(stores) as on_replica:
            if on_replica is None:
                return None
            try:
                return self.fetch(engine, on_replica, progress)
            except errors.InDeepArchive:
                raise
            except errors.TieringError as exc:  # the replica stopped, or WAL replay conflicted with the read
                log.info("falling back to the primary dataset=%s cause=%s", self.dataset.name, exc.cause)
                return None

    @override
    def find_summary(self, select: Node) -> AggregateSummary | None:
        return find_summary(select, self.visible_columns, self.dataset.table_key or self.dataset.key)

    @override
    def lake_defaults(self, engine: Any, stores: Stores, files: Sequence[str]) -> ColumnDefaults:
        return lake_defaults(engine, stores, self, files)

    @property
    @override
    def postgres_text_columns(self) -> list[str]:
        return [column.name for column in self.visible_columns if column.kind is Kind.EXACT_TEXT]

    @property
    @override
    def half_typed_columns(self) -> set[str]:
        return {column.name for column in self.columns if column.kind in KINDS_WITH_SPECIALS}

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return self.dataset.key


class DocumentScan(DatasetScan):
    """A scan of a MongoDB collection. A document's raw bytes and hash are columns only if the statement names them."""

    @staticmethod
    @override
    def read_columns(stores: Stores, dataset: Dataset, select: Node) -> tuple[Column, ...]:
        select_json, columns = json.dumps(select), list(document_columns(dataset))
        if f'"{RAW_COLUMN}"' not in select_json:
            columns = [column for column in columns if column.name != RAW_COLUMN]
        if f'"{MD5_COLUMN}"' in select_json:
            columns.append(Column(MD5_COLUMN, "text", Kind.TEXT))
        return tuple(columns)

    @override
    def fetch(self, engine: Any, stores: Stores, progress: Progress) -> list[datetime]:
        from tiering.query import documents  # imports MongoDB's driver

        return documents.fetch(engine, stores, self, progress)

    @override
    def superseded_tests(self, engine: Any) -> list[str]:
        table, time = quote_identifier(f"{self.dataset.name} superseded"), quote_identifier(self.dataset.time_column)
        if not engine.execute(f"SELECT 1 FROM {table} LIMIT 1").fetchone():
            return []  # for speed
        same_document = f"s._id = r._id AND r.{time} >= s.begins AND r.{time} < s.ends"
        return [f"NOT EXISTS (SELECT 1 FROM {table} AS s WHERE {same_document})"]

    @property
    @override
    def half_typed_columns(self) -> set[str]:
        return {field.name for field in self.dataset.fields}

    @property
    @override
    def identity(self) -> tuple[str, ...]:
        return ("_id",)


def scan_class_of(dataset: Dataset) -> type[DatasetScan]:
    """Choose how to scan a dataset of rows or documents."""
    return DocumentScan if dataset.form is Form.DOCUMENTS else TableScan
