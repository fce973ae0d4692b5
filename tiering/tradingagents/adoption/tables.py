"""Compare rows converted from TradingAgents-CN with a tiered table, and load the rows that are missing or differ.

The rows are sorted on disk and processed in batches. Only differences are loaded, so a killed copy can be rerun.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pyarrow as pa

from tiering.ingest.files.api import load_file
from tiering.model import Dataset
from tiering.query import Connection, exact_member, open_engine, quote_identifier, quote_literal
from tiering.query.api import query
from tiering.stores.opening import Stores
from tiering.stores.postgres import partitions
from tiering.stores.temporary import temporary_directory
from tiering.tradingagents.adoption.plan.values import jsonb_text
from tiering.tradingagents.adoption.stores.spool import SpoolTable, open_spool

MEMORY = "80MB"
THREADS = 1
ORDER = "tiering_order"
"""The name of a helper column that decides which of several rows with the same key was written last."""

PART_CHARACTERS = 4 << 20
"""The amount of text to compare in one batch, which is about 27,000 price bars or 20 financial statements."""


def _to_text(value: Any) -> str | None:
    if value is None:
        return None
    if isinstance(value, str):
        return value.replace("\0", "\ufffd") if "\0" in value else value  # PostgreSQL cannot store NUL
    if isinstance(value, dict | list):
        return jsonb_text(value)
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    return str(value).lower() if isinstance(value, bool) else str(value)


class RowComparison:
    """Compares converted rows, buffered on disk, with the rows that a dataset already has in all tiers.

    `types` maps the dataset's columns to their PostgreSQL types.
    """

    def __init__(
        self, engine: Connection, stores: Stores, dataset: Dataset, types: dict[str, str], spool: SpoolTable
    ) -> None:
        self._engine = engine
        self._stores = stores
        self._dataset = dataset
        self._given = spool
        self.types = types
        self.rows = 0
        """The number of distinct keys in the parts processed so far."""

    def parts(self) -> Iterator[None]:
        """Step through the new rows in batches in time order, loading the dataset's existing rows for each batch.

        The key includes the timestamp, so duplicates are always in the same batch. The row written last wins.
        """
        time = quote_identifier(self._dataset.time_column)
        names = ", ".join(map(self._stored_value_sql, self.types))
        key = ", ".join(map(quote_identifier, self._dataset.key))
        for first, last, rows in self._given.parts(PART_CHARACTERS):
            self._engine.register("given", rows)
            self._engine.execute(
                f"""CREATE OR REPLACE TABLE part AS SELECT * EXCLUDE ({ORDER}) FROM given
                    QUALIFY row_number() OVER (PARTITION BY {key} ORDER BY {ORDER} DESC) = 1"""
            )
            self._engine.unregister("given")
            self.rows += self._count("part")
            in_range = f"{time} >= '{first}' AND {time} <= '{last}'"
            select = f"SELECT {names} FROM {self._dataset.name} WHERE {in_range}"
            stored_rows = query(self._stores, select, memory_limit=MEMORY, threads=THREADS)
            self._engine.register("there", stored_rows)
            yield
            self._engine.unregister("there")
            del stored_rows, rows
            pa.default_memory_pool().release_unused()  # or fragmentation adds up to 100 MB

    def _stored_value_sql(self, name: str) -> str:
        """Return a select item for a column, which includes a value that is stored apart, such as NaN."""
        column = quote_identifier(name)
        duckdb_type = "TIMESTAMPTZ" if self.types[name].startswith("timestamp") else "VARCHAR"
        return f"coalesce({column}::{duckdb_type}, {exact_member(name)}::{duckdb_type}) AS {column}"

    def write_differences(self, file: Path, *, is_replacing: bool) -> int:
        """Write the current batch's rows that the dataset lacks to a Parquet file, and return their number.

        With `is_replacing`, also write the rows whose stored values differ.
        """
        columns = ", ".join(f"g.{quote_identifier(name)}" for name in self.types)
        missing, different = self._conditions()
        select = f"SELECT {columns} {self._join_clause()} WHERE {missing} OR ({different} AND {is_replacing})"
        row_count = self._count(f"({select})")
        if row_count:
            self._engine.execute(f"COPY ({select}) TO {quote_literal(str(file))} (FORMAT parquet)")
        return row_count

    def differences(self) -> tuple[int, int]:
        """Count the rows in the current batch that the dataset lacks, and those that it has with different values."""
        missing, different = self._conditions()
        select = f"SELECT count(*) FILTER ({missing}), count(*) FILTER ({different}) {self._join_clause()}"
        row = self._engine.execute(select).fetchall()[0]
        return int(row[0]), int(row[1])

    def _join_clause(self) -> str:
        same_key = " AND ".join(self._equal_sql(name) for name in self._dataset.key)
        return f"FROM part g LEFT JOIN there t ON {same_key}"

    def _conditions(self) -> tuple[str, str]:
        """Return the SQL conditions for a missing row and for a different row."""
        existing = f"t.{quote_identifier(self._dataset.key[0])}"
        equal = " AND ".join(self._equal_sql(name) for name in self.types if name not in self._dataset.key) or "true"
        return f"{existing} IS NULL", f"({existing} IS NOT NULL AND NOT ({equal}))"

    def _equal_sql(self, name: str) -> str:
        """Return a SQL condition that compares a new row's text value with the stored, typed value of column `name`."""
        kind = self.types[name]
        column = quote_identifier(name)
        if kind.startswith("timestamp"):
            return f"g.{column}::TIMESTAMPTZ = t.{column}"
        if kind == "inet":
            return f"split_part(g.{column}, '/', 1) IS NOT DISTINCT FROM split_part(t.{column}::VARCHAR, '/', 1)"
        return f"g.{column} IS NOT DISTINCT FROM t.{column}::VARCHAR"

    def _count(self, relation: str) -> int:
        return int(self._engine.execute(f"SELECT count(*) FROM {relation}").fetchall()[0][0])


@contextmanager
def open_comparison(
    stores: Stores, dataset: Dataset, rows: Iterable[tuple[str, dict[str, Any]]]
) -> Iterator[RowComparison]:
    """Buffer rows on disk, and yield a RowComparison that compares them with the dataset's stored rows.

    Each item of `rows` is a (sort key, row) pair. Among rows with the same primary key, the highest sort key wins.
    """
    with stores.hot.transaction("describe", dataset.name, read_only=True) as connection:
        columns = partitions.described_columns(connection, partitions.hot_parent(dataset))
    types = {name: pg_type for name, pg_type, _ in columns}

    def texts_of(row: dict[str, Any]) -> list[str | None]:
        return [_to_text(row.get(name)) for name in types]

    with open_spool([*types, ORDER], stores.scratch_dir) as spool:
        spool.add((row[dataset.time_column], [*texts_of(row), order]) for order, row in rows)
        with open_engine(stores, MEMORY, THREADS) as engine:
            yield RowComparison(engine, stores, dataset, types, spool)


def load_differences(comparison: RowComparison, stores: Stores, dataset: Dataset, *, is_replacing: bool) -> int:
    """Load the rows that the dataset lacks, one transaction per batch, and return the number loaded.

    With `is_replacing`, also overwrite the rows whose stored values differ.
    """
    row_count = 0
    with temporary_directory("tiering-adopt-part-", stores.scratch_dir) as directory:
        for _ in comparison.parts():
            file = Path(directory) / f"{dataset.name}.parquet"
            if comparison.write_differences(file, is_replacing=is_replacing):
                result = load_file(stores, file, dataset.name, on_conflict="replace")
                row_count += result.inserted + result.replaced
    return row_count
