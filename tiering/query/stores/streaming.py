"""Read a DuckDB result in batches that are bounded in bytes.

DuckDB limits its buffers and Arrow batches only by row count. To make that a limit on bytes, the query adds one empty
padding row for every `_ROW_BYTES` of a row's size. The padding is removed before a batch is returned.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import pyarrow as pa

from tiering.query.stores import duck

_BATCH_ROWS = 8192
_ROW_BYTES = 256
_LENGTHS = {
    "VARCHAR|JSON": "strlen({})",
    "BLOB": "octet_length({})",
    r"(?!.*\[\d)(.*\[\]|STRUCT.*|MAP.*)": "strlen({}::VARCHAR)",  # CASE cannot return an array of fixed size
}


def stream_result(
    connection: duck.Connection, select: str, parameters: Sequence[object] = (), types: Sequence[str] = ()
) -> Iterator[pa.RecordBatch]:
    """Run a SELECT in DuckDB, and yield its rows in order as Arrow batches of about 2 MiB of text at most.

    At least one batch is yielded, even for an empty result. Passing the column `types` saves a statement, but the
    columns are then named c0, c1 and so on. DuckDB's errors are raised as TieringErrors.
    """
    names = aliases = [f"c{number}" for number in range(len(types))]
    with duck.map_stream_errors("query", "SQL"):
        if not types:
            description = connection.execute(f"FROM ({select}) LIMIT 0", parameters).description
            names = [column[0] for column in description]
            types = [str(column[1]) for column in description]
            aliases = [f"c{number}" for number in range(len(types))]
        statement = _pad_rows(select, dict(zip(aliases, types, strict=True)))
        reader = duck.run_select(connection, statement, parameters).to_arrow_reader(_BATCH_ROWS)
        is_empty = True
        for batch in reader:
            if row_count := batch["is_row"].true_count:
                is_empty = False
                rows = batch if row_count == len(batch) else batch.filter(batch["is_row"])
                yield rows.select(aliases).rename_columns(names)
        if is_empty:
            yield pa.record_batch([pa.nulls(0, kind) for kind in reader.schema.types[:-1]], names=names)


def _pad_rows(select: str, types: dict[str, str]) -> str:
    lengths = {
        name: f"coalesce({length.format(name)}, 0)"
        for name, kind in types.items()
        for pattern, length in _LENGTHS.items()
        if re.fullmatch(pattern, kind, re.DOTALL)
    }
    rows = f"({select}) AS result ({', '.join(types)})"
    if not lengths:
        return f"SELECT *, true AS is_row FROM {rows}"
    values = [f"CASE WHEN padding = 0 THEN {name} END AS {name}" if name in lengths else name for name in types]
    padding = f"unnest(range(1 + {_balanced_sum(list(lengths.values()))} // {_ROW_BYTES})) AS padding"
    return f"SELECT {', '.join(values)}, padding = 0 AS is_row FROM (SELECT *, {padding} FROM {rows})"


def _balanced_sum(terms: Sequence[str]) -> str:
    """Return the SQL sum of `terms` as a balanced tree, so that even a thousand terms are not nested deeply."""
    half = len(terms) // 2
    return f"({_balanced_sum(terms[:half])} + {_balanced_sum(terms[half:])})" if half else terms[0]
