"""Convert values from the Parquet files on S3 to the Python values that a read of the hot tier returns.

For a type that the files store as text, PostgreSQL parses, compares and sorts the values.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from tiering import errors
from tiering.access.blocking import Wait
from tiering.access.column_types import ColumnType
from tiering.access.read.arrow_results import arrow_type, typed_array
from tiering.access.read.results import convert_tuples
from tiering.access.read.statements import StatementParameters, bindable_values
from tiering.access.read.tables import rank_values
from tiering.access.stores.driver_values import postgres_uuid
from tiering.access.stores.postgres import AsyncPostgres
from tiering.lifecycle.plan import plan_columns
from tiering.model import EXACT_COLUMN, Kind
from tiering.query import KINDS_WITH_SPECIALS, VALUES_AT_ONCE, EqualityFilter


@dataclass(frozen=True, slots=True)
class TextInterpreter:
    """Uses the hot database to parse, compare and sort values that Parquet files store as text.

    Its methods block, so call them in a thread.
    """

    database: AsyncPostgres
    wait: Wait
    seconds: float

    def _fetch(self, column: ColumnType, statement: str, *values: Any) -> list[Any]:
        rows = self.wait(self.database.fetch(statement, *values, seconds=self.seconds, subject=column.name))
        return [row[0] for row in rows]

    def equality(self, column: ColumnType, wanted: Sequence[Any]) -> EqualityFilter:
        """Convert one `where` item to a filter for Parquet files. Invalid values raise as in the hot tier."""
        parameters = StatementParameters([[]])
        texts = None
        subject = f"(t::{column.cast_type})"
        statement = f"SELECT t FROM unnest($1::text[]) t WHERE {parameters.match_condition(column, wanted, subject)}"
        values = bindable_values(column, wanted)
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

    def rank(self, column: ColumnType, texts: Sequence[str], *, is_time: bool = False) -> dict[str, int]:
        """Return the rank of each text value in PostgreSQL's sort order for the column."""
        return dict(self.wait(rank_values(self.database, column, texts, self.seconds, is_time=is_time)))

    def parsed(self, column: ColumnType, texts: Sequence[str | None], cast: str = "") -> list[Any]:
        """Have PostgreSQL parse these texts as the column's type, and return the resulting Python values."""
        statement = f"SELECT t::{column.cast_type}{cast} FROM unnest($1::text[]) WITH ORDINALITY u(t, n) ORDER BY n"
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
        own = {
            column.name: special.get(column.name, {})
            for column in columns
            if _column_kind(column) in KINDS_WITH_SPECIALS
        }
        values = [convert(column, stored[column.name], own.get(column.name, {})) for column in columns]
        if as_arrow:
            return pa.table(values, names=[column.name for column in columns])
        return convert_tuples(columns, list(zip(*values, strict=True)), as_arrow)

    def _array(self, column: ColumnType, stored: pa.ChunkedArray, special: dict[int, str]) -> Any:
        if special:
            return typed_array(column, self._values(column, stored, special))
        if not _is_text(column) or column.arrow_cast == "::text":
            return stored.cast(arrow_type(column))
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


def _column_kind(column: ColumnType) -> Kind:
    return plan_columns([(column.name, column.declared, False)])[0].kind


def _is_text(column: ColumnType) -> bool:
    """Return whether the Parquet files store this column in PostgreSQL's text format."""
    return _column_kind(column) is Kind.EXACT_TEXT


def _to_python(column: ColumnType, stored: pa.ChunkedArray) -> list[Any]:
    try:
        if pa.types.is_timestamp(stored.type) and stored.type.tz:
            return [at and at.replace(tzinfo=UTC) for at in stored.cast(pa.timestamp("us")).to_pylist()]
        values: list[Any] = stored.to_pylist()
    except (OverflowError, ValueError) as exc:
        cause = "the column contains a date that is out of range for Python, whose years are 1 to 9999"
        raise errors.PermanentError("read", column.name, cause, "Omit the column from `columns`.") from exc
    return [text and postgres_uuid(text) for text in values] if column.declared == "uuid" else values
