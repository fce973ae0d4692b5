"""Read a range from all tiers.

`read` returns an Arrow table of stored values, which a ticket keeps and any process can `present` in any form.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa

from tiering import errors
from tiering.access.directory import DatasetDirectory
from tiering.access.read.kinds import RangeSource
from tiering.access.read.ranges import RangeQuery, split_range
from tiering.access.read.reconciled import ReconciliationCheck
from tiering.access.read.results import ResultForm
from tiering.model import Dataset, Form
from tiering.stores.limits import parse_json

_DESCRIPTION = b"tiering"
"""The key of a stored result's metadata: its dataset, and its columns with their types."""


class ColdReader:
    """The read path for all tiers. Bound to one event loop."""

    def __init__(
        self,
        directory: DatasetDirectory,
        sources: Mapping[Form, RangeSource],
        reconciled: ReconciliationCheck,
        seconds: float,
    ) -> None:
        self._directory, self._sources, self._reconciled, self._seconds = directory, sources, reconciled, seconds

    async def read(self, request: RangeQuery) -> pa.Table:
        """Read a range. With a limit, stop at the step that has enough rows.

        Raises:
            AccessDenied: row-level security limits the role.
            InDeepArchive: rows must be restored first. The restore was requested.
        """
        dataset, seconds = self._directory.readable_dataset(request.dataset), self._seconds
        await self._reconciled.require_definition(dataset, seconds)
        read_step, columns = await self._sources[dataset.form].prepare_cold(dataset, request)
        locations = await self._directory.locations(dataset.name, request.begin, request.end, seconds)
        parts: list[pa.Table] = []
        for step in split_range(request, locations):
            part = replace(step.request, limit=request.limit and request.limit - sum(map(len, parts)))
            parts.append(await read_step(part))
            if 0 < request.limit <= sum(map(len, parts)):
                break
        return pa.concat_tables(parts).replace_schema_metadata({_DESCRIPTION: json.dumps([dataset.name, columns])})

    async def convert_result(self, stored: pa.Table, form: ResultForm) -> Any:
        """Convert the result of `read`. Raises SchemaMismatch if the table's columns have changed since."""
        dataset, columns = self._read_description(stored)
        return await self._sources[dataset.form].present(dataset, columns, stored, form)

    async def decode(self, stored: pa.Table, as_arrow: bool) -> Any:
        """Like `convert_result`, but return a part for `RangeSource.join`."""
        dataset, columns = self._read_description(stored)
        return await self._sources[dataset.form].decode(dataset, columns, stored, as_arrow)

    def _read_description(self, stored: pa.Table) -> tuple[Dataset, Any]:
        try:
            name, columns = parse_json(stored.schema.metadata[_DESCRIPTION], "read", "ticket")
            return self._directory.readable_dataset(name), columns
        except (LookupError, TypeError, ValueError) as exc:
            raise errors.CorruptCopy("read", "ticket", "its result has no description", "Fetch it again.") from exc
