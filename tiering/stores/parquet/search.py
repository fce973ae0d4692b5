"""Search a text column of a Parquet file for given values, skipping row groups whose statistics rule them out."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import IO

import pyarrow as pa

from tiering.errors import CorruptCopy
from tiering.stores.arrow.pages import open_parquet
from tiering.stores.hints import DAMAGED_FILE_HINT
from tiering.stores.parquet.row_groups import read_row_group

Bounds = tuple[str, str] | None
"""The least and greatest value of a row group; None if it has no statistics."""


def read_bounds(file: IO[bytes], column: str) -> tuple[Bounds, ...]:
    """Return a column's minimum and maximum in each row group, from the Parquet footer. Raise CorruptCopy on damage."""
    try:
        with open_parquet(file) as parquet:
            index = parquet.schema.names.index(column)
            groups = range(parquet.num_row_groups)
            statistics = [parquet.metadata.row_group(group).column(index).statistics for group in groups]
            return tuple(
                (stats.min, stats.max) if stats is not None and stats.has_min_max else None for stats in statistics
            )
    except (pa.ArrowException, ValueError) as exc:
        raise CorruptCopy("search", "a lake file", str(exc), DAMAGED_FILE_HINT) from exc


def candidate_row_groups(bounds: Sequence[Bounds], values: Sequence[str]) -> list[int]:
    """List the row groups whose bounds may include any of `values`. The values must be sorted."""

    def may_contain(least: str, greatest: str) -> bool:
        first = bisect_left(values, least)
        return first < len(values) and values[first] <= greatest

    return [group for group, span in enumerate(bounds) if span is None or may_contain(*span)]


def find_values(
    file: IO[bytes], column: str, groups: Sequence[int], is_wanted: Callable[[pa.Array], pa.Array]
) -> list[str]:
    """Return a column's values in the given row groups that `is_wanted` selects. Raises CorruptCopy on damage."""
    try:
        with open_parquet(file) as parquet:
            columns = (batch[0] for group in groups for batch in read_row_group(file, parquet, group, [column]))
            return [value for values in columns for value in values.filter(is_wanted(values)).to_pylist()]
    except (pa.ArrowException, OSError) as exc:
        raise CorruptCopy("search", "a lake file", str(exc), DAMAGED_FILE_HINT) from exc
