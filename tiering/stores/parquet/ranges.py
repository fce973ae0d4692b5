"""Find the minimum and maximum of a Parquet file's columns, without reading the whole file."""

from __future__ import annotations

from collections.abc import Collection
from typing import IO, Any
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from tiering.errors import CorruptCopy
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.arrow.types import field_names
from tiering.stores.hints import DAMAGED_FILE_HINT

_CHARACTERS_MAX = 200
_UUID_STORAGE = pa.binary(16)


def read_value_ranges(file: IO[bytes], names: Collection[str], subject: str) -> dict[int, tuple[Any, Any]]:
    """Return (minimum, maximum) by field ID for the named columns of a Parquet file, where they can be determined.

    Only integer, text and UUID columns are supported. Text is compared by its bytes.

    Raises:
        CorruptCopy: the file is damaged.
    """
    ranges = {}
    try:
        with open_parquet(file) as parquet:
            for field_id, name in field_names(parquet.schema_arrow).items():
                values = _list_extremes(parquet, name) if name in names else []
                if values and all(len(str(value)) <= _CHARACTERS_MAX for value in values):
                    ranges[field_id] = min(values), max(values)
    except (pa.ArrowException, OSError, UnicodeDecodeError) as exc:
        raise CorruptCopy("read the key ranges of", subject, str(exc), DAMAGED_FILE_HINT) from exc
    return ranges


def _list_extremes(parquet: pq.ParquetFile, name: str) -> list[Any]:
    """Return a list that includes a column's minimum and maximum, or an empty list if they are unknown."""
    index = parquet.schema_arrow.get_field_index(name)
    kind = parquet.schema_arrow.field(index).type
    groups = [parquet.metadata.row_group(number) for number in range(parquet.num_row_groups)]
    if groups and kind in (pa.uuid(), _UUID_STORAGE):
        # UUIDs have no statistics. If they order the file, its first and last row groups have the extremes.
        if len(groups) > 2 and [column.column_index for column in groups[0].sorting_columns[:1]] != [index]:
            return []
        uuids = parquet.read_row_groups(sorted({0, len(groups) - 1}), [name], use_threads=False)[0]
        if uuids.null_count:
            return []
        return [str(UUID(bytes=value)) for value in pc.min_max(uuids.cast(_UUID_STORAGE)).as_py().values()]
    if not (pa.types.is_integer(kind) or kind == pa.string()):
        return []
    values = []
    for group in groups:
        statistics = group.column(index).statistics
        if statistics is None or not statistics.has_min_max:
            return []
        values += [statistics.min, statistics.max]
    return values
