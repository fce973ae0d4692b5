"""Stream a dataset's rows out of DuckDB in chunks, so that they can be copied into a PostgreSQL temporary table."""

from __future__ import annotations

from collections.abc import Iterator

import pyarrow as pa

from tiering.model import EXACT_COLUMN, Kind
from tiering.model.batching import batched_until
from tiering.model.table_time import time_axis
from tiering.query.engine import DatasetScan, quote_identifier
from tiering.query.stores import duck
from tiering.query.stores.streaming import stream_result

CHUNK_BYTES = 16 << 20


def read_chunks(engine: duck.Connection, scan: DatasetScan) -> Iterator[list[pa.RecordBatch]]:
    """Yield the rows that match a scan's filters, about CHUNK_BYTES at a time. Extra rows may be included."""
    axis = time_axis(scan.dataset)
    values = []
    tests = ["true"]
    parameters: list[object] = []
    for column in scan.visible_columns:
        name = quote_identifier(column.name)
        values.append(f"unhex(replace({name}::VARCHAR, '-', '')) AS {name}" if column.kind is Kind.UUID else name)
    for bound in (*scan.bounds, *scan.value_bounds):
        name = quote_identifier(bound.column)
        operator = "IN" if bound.operator == "=" else bound.operator
        test = f"{name} {operator} ({', '.join('?' * len(bound.values))})"
        if bound.column == scan.dataset.time_column:
            test += f" OR {name} IS NULL"  # an infinite time is NULL here
            if axis.alphabet and bound.operator != "=":  # undated text may sort otherwise in PostgreSQL
                test += f" OR NOT ({axis.well_formed_sql(name)})"
        tests.append(f"({test})")
        parameters.extend(bound.values)
    rows = f"{quote_identifier(scan.dataset.name)} WHERE {' AND '.join(tests)}"
    batches = stream_result(engine, f"SELECT {', '.join(values)}, {EXACT_COLUMN} FROM {rows}", parameters)
    yield from batched_until(filter(len, batches), CHUNK_BYTES, lambda batch: batch.nbytes)
