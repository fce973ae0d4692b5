"""Load rows from all tiers into the temporary tables on which PostgreSQL runs a statement.

The rows come from the DuckDB engine's scans, which supply each row once, with its exact values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime

import pyarrow as pa

from tiering import errors
from tiering.lifecycle.integrity import require_reconciled_read
from tiering.lifecycle.schema import read_layout, require_no_new_migration
from tiering.model import Dataset
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.query import tables
from tiering.query.api import MEMORY_LIMIT, open_stored_view
from tiering.query.engine import Progress, single_threaded
from tiering.query.fetching import count_access
from tiering.query.kinds import TableScan
from tiering.query.postgres.binding import TableNeed
from tiering.query.postgres.stores.chunks import read_chunks
from tiering.query.stores import duck
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.copy import write_rows

TEMP_MB_MAX = 1024


@dataclass(frozen=True, slots=True)
class QueryOptions:
    """Options for running a query in PostgreSQL. Most are the same as the arguments of `query.api.query`.

    Attributes:
        temp_mb_max: The maximum total size of the temporary tables, in MB.
        times: The time zone and date style with which the statement is evaluated.
        aliases: Further names under which the statement reads datasets.
    """

    now: datetime | None
    warn: Callable[[str], None]
    progress: Progress = lambda *_: None
    memory_limit: str = MEMORY_LIMIT
    temp_mb_max: int = TEMP_MB_MAX
    times: TimeSettings = TIERING_TIMES
    aliases: Mapping[str, Dataset] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RowSource:
    """Supplies the rows for one temporary table. Hot and warm rows are already in DuckDB; cold rows load lazily."""

    stores: Stores
    need: TableNeed
    scan: TableScan
    engine: duck.Connection
    units: tables.ScannedUnits
    progress: Progress

    def read_chunks(self) -> Iterator[list[pa.RecordBatch]]:
        """Yield the dataset's rows from all tiers in chunks, and record the read in the access statistics."""
        tables.add_cold_units(self.engine, self.stores, self.scan, self.units, self.progress)
        count_access(self.stores, self.scan, self.units.begins)
        return read_chunks(self.engine, self.scan)

    def insert(self, chunk: Sequence[pa.RecordBatch]) -> None:
        """Add rows to the temporary table."""
        table = self.need.table
        names = {column.name for column in table.columns}
        columns = [column for column in self.scan.columns if column.name in names]
        row_count = write_rows(table.connection, identifier(table.relation), columns, chunk)
        self.progress("temporary table", row_count)


def plan_scan(stores: Stores, need: TableNeed, options: QueryOptions) -> TableScan:
    """Plan how to read the rows for one temporary table from all storage tiers.

    Raises NotReconciled if a database or bucket was restored and has not been checked yet, so rows might be missing.
    """
    dataset = need.table.dataset
    used_names = {column.name for column in need.table.columns}
    columns = tuple(c for c in read_layout(stores, dataset).live if c.name in used_names or c.name in dataset.key)
    if not used_names <= {column.name for column in columns}:
        raise errors.NotFound("query", dataset.name, "the table's columns have just changed", "Run the query again.")
    # The rows in which a column's value is unknown must be seen, to refuse them.
    unknown_names = {column.name for column in columns if column.unknown_until}
    scan = TableScan(
        dataset,
        columns,
        tuple(bound for bound in need.bounds if bound.column in dataset.key),
        wants_exact=True,
        now=options.now,
        warn=options.warn,
        only_for_identity=frozenset(() if unknown_names else dataset.key) - used_names,
        value_bounds=tuple(bound for bound in need.bounds if bound.column not in {*dataset.key, *unknown_names}),
    )
    require_reconciled_read(stores, dataset, scan.begin)
    return scan


@contextmanager
def open_source(
    stores: Stores, snapshot: tables.StatementSnapshot, need: TableNeed, options: QueryOptions
) -> Iterator[RowSource]:
    """Fetch a table's hot and warm rows into DuckDB, and yield a RowSource that supplies the rows of all tiers.

    The caller may then close `snapshot`. Raises NotFound if a table was renamed or rewritten after the snapshot was
    taken.
    """
    scan = plan_scan(stores, need, options)
    require_no_new_migration(stores, scan.planned_read)
    with (
        open_stored_view(stores, scan, is_fetched=False, memory_limit=options.memory_limit) as engine,
        single_threaded(engine),
    ):
        units = scan.load_rows(engine, stores, snapshot, options.progress)
        yield RowSource(stores, need, scan, engine, units, options.progress)


def load_tables(sources: Sequence[RowSource], temp_mb_max: int) -> None:
    """Fill a query's temporary tables with rows. Raises PermanentError as soon as they exceed `temp_mb_max` MB."""

    def require_within_limit(source: RowSource) -> None:
        if sum(other.need.table.read_size_bytes() for other in sources) > temp_mb_max << 20:
            dataset = source.scan.dataset
            cause = f"the rows to load need more than {temp_mb_max:,} MB of temporary tables"
            hint = (
                f"Limit {dataset.time_column} to a shorter range, or use fewer columns. In `tiering query`, you "
                "can also raise --max-temp-mb, or use DuckDB's SQL with `--engine duckdb`, which has no such limit."
            )
            raise errors.PermanentError("query", dataset.name, cause, hint)

    for source in sources:
        for chunk in source.read_chunks():
            source.insert(chunk)
            require_within_limit(source)
        if source.need.is_scanned_repeatedly:
            source.need.table.copy_indexes()
        source.need.table.analyze()
