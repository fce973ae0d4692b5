"""Store the rows that a query has fetched in DuckDB, in one table for each dataset and source.

The tables are named `<dataset> <place>`, where the place is the source of the rows, such as `hot` or `warm`.

DuckDB scans a table 2,048 rows at a time, which takes too much memory for wide rows. Only the first 24 MiB therefore go
into a table. Further rows go into temporary Parquet files, and a view of the same name combines the table and the
files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, count, groupby

import pyarrow as pa
import pyarrow.parquet as pq

from tiering import errors
from tiering.model import EXACT_COLUMN
from tiering.model.parquet_page import DATA_PAGE_VERSION
from tiering.query.engine import INCOMING, DatasetScan, Progress, duck_type, quote_identifier, quote_literal
from tiering.query.stores import duck
from tiering.stores.arrow.sizes import decode_dictionary, size_bound, split_batch

TABLE_BYTES_MAX = 24 << 20

_PART_NUMBERS = count()


def fill_table(
    engine: duck.Connection, scan: DatasetScan, place: str, batches: Iterable[pa.RecordBatch], progress: Progress
) -> int:
    """Load fetched rows into a new DuckDB table, replacing any earlier one, and return the number of rows.

    The table is named `<dataset> <place>`, where `place` is the source of the rows, such as "hot" or "warm".
    """
    _require_distinct_names(scan)
    name = f"{scan.dataset.name} {place}"
    table = quote_identifier(name)
    columns = ", ".join(f"{quote_identifier(column)} {kind}" for column, kind in _column_types(scan).items())
    with duck.map_errors("fill", table):
        if _is_view(engine, name):
            engine.execute(f"DROP VIEW {table}; RESET VARIABLE {table}")
        engine.execute(f"CREATE OR REPLACE TEMP TABLE {table} ({columns})")
    return _add_batches(engine, scan, place, batches, progress, TABLE_BYTES_MAX)


def _require_distinct_names(scan: DatasetScan) -> None:
    """Raise PermanentError if DuckDB, which ignores the case of ASCII letters, would confuse two of the columns."""
    names: dict[bytes, str] = {}
    for name in _column_types(scan):
        if (other := names.setdefault(name.encode().lower(), name)) != name:
            cause = f"the names of the columns {other} and {name} differ only in case, so they cannot be read together"
            raise errors.PermanentError("query", scan.dataset.name, cause, f"Rename the column {other}.")


def append_batches(
    engine: duck.Connection, scan: DatasetScan, place: str, batches: Iterable[pa.RecordBatch], progress: Progress
) -> int:
    """Append fetched rows to the DuckDB table `<dataset> <place>`, and return the number of rows added.

    `place` is the source of the rows, such as "hot". Each call may wrap the table in one more view.
    """
    with duck.map_errors("fill", place):
        free_bytes = 0 if _is_view(engine, f"{scan.dataset.name} {place}") else TABLE_BYTES_MAX
    return _add_batches(engine, scan, place, batches, progress, free_bytes)


def wrap_in_view(engine: duck.Connection, name: str, clauses: str) -> None:
    """Rename the relation `name`, and create a view of that name defined as `FROM <renamed relation> <clauses>`."""
    relation = quote_identifier(name)
    part = quote_identifier(f"{name} {next(_PART_NUMBERS)}")
    engine.execute(f"ALTER {'VIEW' if _is_view(engine, name) else 'TABLE'} {relation} RENAME TO {part}")
    engine.execute(f"CREATE TEMP VIEW {relation} AS FROM {part} {clauses}; SET VARIABLE {relation} = true")


def _is_view(engine: duck.Connection, name: str) -> bool:
    return bool(engine.execute(f"SELECT getvariable({quote_literal(name)})").fetchall()[0][0])


def _add_batches(
    engine: duck.Connection,
    scan: DatasetScan,
    place: str,
    batches: Iterable[pa.RecordBatch],
    progress: Progress,
    free_bytes: int,
) -> int:
    """Add Arrow batches to the DuckDB table `<dataset> <place>`, and return the number of rows added.

    After `free_bytes` have been inserted, further rows go to temporary Parquet files. Missing columns are filled with
    NULL.
    """
    name = f"{scan.dataset.name} {place}"
    row_count = 0

    def count_rows() -> Iterator[pa.RecordBatch]:
        nonlocal row_count
        for batch in batches:
            yield batch
            progress(place, batch.num_rows)
            row_count += batch.num_rows

    pending_batches = count_rows()
    for batch in pending_batches:
        free_bytes -= sum(map(size_bound, batch.columns))
        with duck.map_errors("fill", quote_identifier(name)):
            if free_bytes <= 0:
                groups = groupby(map(_decode, _split(chain([batch], pending_batches))), lambda part: part.schema)
                selects = [_write_file(engine, scan, schema, group) for schema, group in groups]
                wrap_in_view(engine, name, " ".join(f"UNION ALL {select}" for select in selects))
                break
            # As a stream, the batch is scanned without pyarrow.dataset, which takes long to import.
            engine.register(INCOMING, batch.__arrow_c_stream__())
            engine.execute(f"INSERT INTO {quote_identifier(name)} BY NAME FROM {quote_identifier(INCOMING)}")
            engine.unregister(INCOMING)
    return row_count


def _split(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    return chain.from_iterable(map(split_batch, batches))


def _decode(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Decode dictionary-encoded columns, because a column may be encoded that way in only some batches."""
    arrays = [decode_dictionary(array) for array in batch.columns]
    return pa.record_batch(arrays, names=batch.schema.names)


def _write_file(
    engine: duck.Connection, scan: DatasetScan, schema: pa.Schema, batches: Iterable[pa.RecordBatch]
) -> str:
    """Write batches to a temporary Parquet file, one row group each, and return a DuckDB SELECT that reads the file."""
    (directory,) = engine.execute("SELECT current_setting('temp_directory')").fetchall()[0]
    path = f"{directory}/rows-{next(_PART_NUMBERS)}.parquet"
    options = {"use_dictionary": False, "write_statistics": False, "store_decimal_as_integer": True}
    try:
        with (
            open(path, "wb") as file,
            pq.ParquetWriter(file, schema, compression="lz4", data_page_version=DATA_PAGE_VERSION, **options) as writer,
        ):
            for batch in batches:
                writer.write_batch(batch)
    except OSError as exc:
        raise errors.StoreFull(
            "query", scan.dataset.name, f"the temporary file {path} cannot be written: {exc}", duck.SCRATCH_HINT
        ) from exc
    values = [
        f"{quote_identifier(name) if name in schema.names else 'NULL'}::{kind}"
        for name, kind in _column_types(scan).items()
    ]
    return f"SELECT {', '.join(values)} FROM read_parquet({quote_literal(path)}, hive_partitioning = false)"


def _column_types(scan: DatasetScan) -> dict[str, str]:
    return {column.name: duck_type(column) for column in scan.columns} | {EXACT_COLUMN: "VARCHAR"}
