"""Read a range from all tiers, and decode the lake's values to what the hot tier's driver returns.

`read` returns an Arrow table of stored values, which a ticket keeps and any process can `present` in any form. For a
type that the lake stores as text, PostgreSQL parses, compares and sorts the values
(docs/decisions/0047-one-answer-in-the-client.md).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.access.blocking import StoreThreads, Wait
from tiering.access.column_types import ColumnType
from tiering.access.directory import DatasetDirectory, TableShape
from tiering.access.read.documents import DocumentReader
from tiering.access.read.fields import Document, of_documents
from tiering.access.read.ranges import RangeQuery, steps
from tiering.access.read.reconciled import ReconciliationCheck
from tiering.access.read.results import Form, in_form, is_for_arrow, of_tuples, typed_array
from tiering.access.read.statements import StatementParameters, bindable
from tiering.access.read.tables import rank
from tiering.access.stores.driver_values import postgres_uuid
from tiering.access.stores.mongo import pack_documents, unpack_documents
from tiering.access.stores.postgres import AsyncPostgres
from tiering.lifecycle.plan.columns import plan_columns
from tiering.model import EXACT_COLUMN, Dataset, Kind
from tiering.model import Form as DatasetForm
from tiering.query.engine import HALF_TYPED
from tiering.query.stored import VALUES_AT_ONCE, EqualityFilter, ResultSelection, read_rows
from tiering.stores.limits import parse_json
from tiering.stores.opening import Stores

_DESCRIPTION = b"tiering"
"""The key of a stored result's metadata: its dataset, and its columns with their types."""


class ColdReader:
    """The read path for all tiers. Bound to one event loop."""

    def __init__(
        self,
        directory: DatasetDirectory,
        hot: AsyncPostgres,
        documents: DocumentReader,
        reconciled: ReconciliationCheck,
        threads: StoreThreads,
        seconds: float,
    ) -> None:
        self._directory, self._hot, self._documents = directory, hot, documents
        self._reconciled, self._threads, self._seconds = reconciled, threads, seconds

    async def read(self, request: RangeQuery) -> pa.Table:
        """Read a range. With a limit, stop at the step that has enough rows.

        Raises:
            AccessDenied: row-level security limits the role.
            InDeepArchive: rows must be restored first. The restore was requested.
        """
        dataset, seconds = self._directory.readable(request.dataset), self._seconds
        await self._reconciled.require_definition(dataset, seconds)
        shape = await self._shape(dataset, request) if dataset.form is DatasetForm.TABLE else None
        locations = await self._directory.locations(dataset.name, request.begin, request.end, seconds)
        parts: list[pa.Table] = []
        for step in steps(request, locations):
            part = replace(step.request, limit=request.limit and request.limit - sum(map(len, parts)))
            if shape is not None:
                parts.append(await self._threads.read(partial(self._read_table, dataset, shape, part)))
            else:
                await self._reconciled.require(dataset, part.begin, part.end, seconds)
                documents = await self._documents.read(dataset, part, seconds, may_be_cold=True)
                parts.append(await self._threads.convert(partial(_packed, documents)))
            if 0 < request.limit <= sum(map(len, parts)):
                break
        columns = [(c.name, c.declared) for c in shape.typed(request.columns)] if shape else request.columns
        return pa.concat_tables(parts).replace_schema_metadata({_DESCRIPTION: json.dumps([dataset.name, columns])})

    async def _shape(self, dataset: Dataset, request: RangeQuery) -> TableShape:
        """Read a table's current shape, and check that it has the columns of the request."""
        self._directory.forget_shape(dataset.name)
        shape = await self._directory.shape(dataset, self._seconds)
        shape.typed([*request.columns, *(name for name, _ in request.where)])
        return shape

    def _read_table(
        self, dataset: Dataset, shape: TableShape, request: RangeQuery, stores: Stores, wait: Wait
    ) -> pa.Table:
        server = _TextInterpreter(self._hot, wait, self._seconds)
        selection = ResultSelection(
            {column.name: column.declared for column in shape.typed(request.columns)},
            [server.equality(shape.by_name[name], wanted) for name, wanted in request.where],
            {key.name: partial(server.rank, key) for key in shape.tie_breakers(dataset)},
            request.newest_first,
            request.limit,
        )
        return read_rows(stores, dataset, (request.begin, request.end), selection, datetime.now(UTC))

    async def present(self, stored: pa.Table, form: Form) -> Any:
        """Convert the result of `read`. Raises SchemaMismatch if the table's columns have changed since."""
        as_arrow, (dataset, columns) = is_for_arrow(form), self._described(stored)
        if dataset.form is DatasetForm.DOCUMENTS:
            return await self._threads.convert(
                lambda _: in_form(of_documents(dataset, columns, unpacked(stored), as_arrow), form)
            )
        types = await self._types(dataset, dict(columns))
        return await self._threads.convert(
            lambda wait: in_form(
                _TextInterpreter(self._hot, wait, self._seconds).decoded(stored, types, as_arrow), form
            )
        )

    def _described(self, stored: pa.Table) -> tuple[Dataset, Any]:
        try:
            name, columns = parse_json(stored.schema.metadata[_DESCRIPTION], "read", "ticket")
            return self._directory.dataset(name), columns
        except (LookupError, TypeError, ValueError) as exc:
            raise errors.CorruptCopy("read", "ticket", "its result has no description", "Fetch it again.") from exc

    async def _types(self, dataset: Dataset, declared: dict[str, str]) -> Sequence[ColumnType]:
        """Look up the types of a result in the catalog. They become SQL, so they must not come from the cache."""
        for _ in range(2):
            shape = await self._directory.shape(dataset, self._seconds)
            if declared.items() <= {column.name: column.declared for column in shape.types}.items():
                return shape.typed(list(declared))
            self._directory.forget_shape(dataset.name)
        raise errors.SchemaMismatch("read", dataset.name, "its columns changed after the read", "Read it again.")


def _packed(documents: Sequence[Document], _: Wait) -> pa.Table:
    return pa.table({"bson": pa.array([pack_documents([one]) for one in documents], pa.large_binary())})


def unpacked(stored: pa.Table) -> list[Document]:
    """Decode the documents of a stored result."""
    return unpack_documents(b"".join(stored.column(0).to_pylist()))


@dataclass(frozen=True, slots=True)
class _TextInterpreter:
    """The hot database, as the interpreter of values in text form. For use in a thread."""

    database: AsyncPostgres
    wait: Wait
    seconds: float

    def _fetch(self, column: ColumnType, statement: str, *values: Any) -> list[Any]:
        rows = self.wait(self.database.fetch(statement, *values, seconds=self.seconds, subject=column.name))
        return [row[0] for row in rows]

    def equality(self, column: ColumnType, wanted: Sequence[Any]) -> EqualityFilter:
        """Translate a filter. A value that the hot tier rejects raises the same error here."""
        parameters, texts = StatementParameters([[]]), None
        subject = f"(t::{column.plain})"
        statement = f"SELECT t FROM unnest($1::text[]) t WHERE {parameters.test(column, wanted, subject)}"
        values = bindable(column, wanted)
        if _is_text(column) or column.collation:
            self._fetch(column, statement, *parameters.values)
        else:
            texts = self._fetch(column, f"SELECT v::text FROM unnest($1::{column.base}[]) v", values)
        return EqualityFilter(
            column.name,
            texts,
            len(values) < len(wanted),
            lambda stored: self._fetch(column, statement, stored, *parameters.values[1:]),
        )

    def rank(self, column: ColumnType, texts: Sequence[str]) -> dict[str, int]:
        """Number values in their order."""
        return dict(self.wait(rank(self.database, column, texts, self.seconds)))

    def parsed(self, column: ColumnType, texts: Sequence[str | None], cast: str = "") -> list[Any]:
        """Return the values that asyncpg gives for these texts."""
        statement = f"SELECT t::{column.plain}{cast} FROM unnest($1::text[]) WITH ORDINALITY u(t, n) ORDER BY n"
        parts = (texts[first : first + VALUES_AT_ONCE] for first in range(0, len(texts), VALUES_AT_ONCE))
        return [value for part in parts for value in self._fetch(column, statement, part)]

    def decoded(self, stored: pa.Table, columns: Sequence[ColumnType], as_arrow: bool) -> Any:
        """Convert stored rows to dicts or to an Arrow table."""
        special: dict[str, dict[int, str]] = {}
        exact = stored[EXACT_COLUMN].combine_chunks()
        rows = pc.indices_nonzero(exact.is_valid()).to_pylist()
        for row, text in zip(rows, exact.drop_null().to_pylist(), strict=True):
            for name, value in json.loads(text).items():
                special.setdefault(name, {})[row] = value
        convert = self._array if as_arrow else self._values
        # An older file's `_exact` may name a dropped column whose name now belongs to one of another type.
        own = {column.name: special.get(column.name, {}) for column in columns if _kind(column) in HALF_TYPED}
        values = [convert(column, stored[column.name], own.get(column.name, {})) for column in columns]
        if as_arrow:
            return pa.table(values, names=[column.name for column in columns])
        return of_tuples(columns, list(zip(*values, strict=True)), as_arrow)

    def _array(self, column: ColumnType, stored: pa.ChunkedArray, special: dict[int, str]) -> Any:
        if special:
            return typed_array(column, self._values(column, stored, special))
        if not _is_text(column) or column.arrow_cast == "::text":
            return stored.cast(column.arrow)
        distinct = pc.unique(stored)
        values = typed_array(column, self.parsed(column, distinct.to_pylist(), column.arrow_cast))
        return values.take(pc.index_in(stored, distinct))

    def _values(self, column: ColumnType, stored: pa.ChunkedArray, special: dict[int, str]) -> list[Any]:
        values = _to_python(column, stored)
        if column.base in ("json", "jsonb"):
            return [None if text is None else json.loads(text) for text in values]
        if _is_text(column):
            distinct = list(set(values))
            known = dict(zip(distinct, self.parsed(column, distinct), strict=True))
            if any(isinstance(value, list) for value in known.values()) and len(distinct) < len(values):
                return self.parsed(column, values)  # rows must not share a list
            return [known[text] for text in values]
        for row, value in zip(special, self.parsed(column, list(special.values())), strict=True):
            values[row] = value
        return values


def _kind(column: ColumnType) -> Kind:
    return plan_columns([(column.name, column.declared, False)])[0].kind


def _is_text(column: ColumnType) -> bool:
    """Return whether the lake stores a column as PostgreSQL's text."""
    return _kind(column) is Kind.EXACT_TEXT


def _to_python(column: ColumnType, stored: pa.ChunkedArray) -> list[Any]:
    try:
        if pa.types.is_timestamp(stored.type) and stored.type.tz:
            return [at and at.replace(tzinfo=UTC) for at in stored.cast(pa.timestamp("us")).to_pylist()]
        values: list[Any] = stored.to_pylist()
    except (OverflowError, ValueError) as exc:
        cause = "it has a date that is out of range for Python, whose years are 1 to 9999"
        raise errors.PermanentError("read", column.name, cause, "Omit it from `columns`.") from exc
    return [text and postgres_uuid(text) for text in values] if column.declared == "uuid" else values
