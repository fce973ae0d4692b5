"""Read a time range that may include cold rows on S3, for the access client.

`ColdReader.read` returns an Arrow table of the values as they are stored. When the read runs in the background
(tickets.py), that table is saved as its result. Any process can then convert the table to rows, Arrow or pandas.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tiering import errors
from tiering.access import extras
from tiering.access.directory import DatasetDirectory
from tiering.access.read.kinds import RangeSource
from tiering.access.read.ranges import RangeQuery, split_range
from tiering.access.read.reconciled import ReconciliationCheck
from tiering.access.read.results import ResultForm
from tiering.model import Dataset
from tiering.stores.limits import parse_json

if TYPE_CHECKING:
    import pyarrow as pa

    from tiering.access.read import arrow_results
else:
    arrow_results = extras.ARROW.module("tiering.access.read.arrow_results")


_DESCRIPTION = b"tiering"
"""The key in a cold read result's Arrow metadata under which its dataset, columns and types are stored."""


class ColdReader:
    """Reads time ranges from all tiers, including the Parquet files on S3. Bound to one event loop."""

    def __init__(
        self,
        directory: DatasetDirectory,
        source_of: Callable[[Dataset], RangeSource],
        reconciled: ReconciliationCheck,
        seconds: float,
    ) -> None:
        self._directory = directory
        self._source_of = source_of
        self._reconciled = reconciled
        self._seconds = seconds

    async def read(self, request: RangeQuery) -> pa.Table:
        """Read a time range as an Arrow table of stored values, stopping early once the query's limit is reached.

        Raises:
            AccessDenied: row-level security limits the role.
            InDeepArchive: rows must be restored first. The restore was requested.
        """
        dataset = self._directory.readable_dataset(request.dataset)
        seconds = self._seconds
        extras.COLD.require("read", dataset.name)
        await self._reconciled.require_definition(dataset, seconds)
        read_step, columns = await self._source_of(dataset).prepare_cold(dataset, request)
        locations = await self._directory.locations(dataset.name, request.begin, request.end, seconds)
        parts: list[pa.Table] = []
        for step in split_range(request, locations):
            part = replace(step.request, limit=request.limit and request.limit - sum(map(len, parts)))
            parts.append(await read_step(part))
            if 0 < request.limit <= sum(map(len, parts)):
                break
        stored = arrow_results.concat_tables(parts)
        return stored.replace_schema_metadata({_DESCRIPTION: json.dumps([dataset.name, columns])})

    async def convert_result(self, stored: pa.Table, form: ResultForm) -> Any:
        """Convert the result of `read`. Raises SchemaMismatch if the table's columns have changed since."""
        dataset, columns = self._read_description(stored)
        return await self._source_of(dataset).present(dataset, columns, stored, form)

    async def decode(self, stored: pa.Table, as_arrow: bool) -> Any:
        """Convert the result of `read` to a partial result that `RangeSource.join` can combine with others."""
        dataset, columns = self._read_description(stored)
        return await self._source_of(dataset).decode(dataset, columns, stored, as_arrow)

    def _read_description(self, stored: pa.Table) -> tuple[Dataset, Any]:
        try:
            name, columns = parse_json(stored.schema.metadata[_DESCRIPTION], "read", "ticket")
            return self._directory.readable_dataset(name), columns
        except (LookupError, TypeError, ValueError) as exc:
            raise errors.CorruptCopy(
                "read",
                "ticket",
                "the stored result of this background read has no description of its columns",
                "Repeat the read.",
            ) from exc
