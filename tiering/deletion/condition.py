"""Find the keys of the rows that satisfy a SQL condition, with the engine and the language of `tiering query`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

import pyarrow as pa

from tiering.deletion.plan import SelectedKeys, Span, table_time
from tiering.deletion.unit import EFFECTS
from tiering.model import EXACT_COLUMN, Column, Dataset, Kind
from tiering.model.document_time import MICROS_PER
from tiering.model.table_time import is_epoch, time_literal
from tiering.policy.spans import EARLIEST, EPOCH, LATEST
from tiering.query.api import query
from tiering.query.engine import quote_identifier
from tiering.query.plan.syntax import BadQuery
from tiering.stores.bson.text import parse_id
from tiering.stores.opening import Stores
from tiering.stores.postgres.copy.text import encode_rows

_MICROSECOND = timedelta(microseconds=1)
_DATED_MICROS = range((EARLIEST - EPOCH) // _MICROSECOND, (LATEST - EPOCH) // _MICROSECOND)


@dataclass(frozen=True, slots=True)
class DeleteCondition:
    """The text of a WHERE clause on a dataset. A read of deep archive requests its restore at `now`."""

    stores: Stores
    dataset: Dataset
    text: str
    now: datetime

    def find_keys(self, span: Span | None) -> SelectedKeys:
        """Select the keys and times of the rows that satisfy the condition.

        Raises:
            BadQuery: the text is not one boolean expression, or would take a value for NULL.
        """
        key = EFFECTS[self.dataset.form].key_columns(self.stores, self.dataset)
        key_columns = [*map(_key_as_text, key), EXACT_COLUMN] if key else ["_id", EXACT_COLUMN]
        # Text that closes the parenthesis of the WHERE clause cannot also be valid inside CASE.
        expressions = [f"typeof(CASE WHEN true THEN\n{self.text}\nEND)", self._micros_expression, *key_columns]
        select_list = ", ".join(f'{expression} AS "delete {number}"' for number, expression in enumerate(expressions))
        table = self._query(f"SELECT {select_list} FROM {self._from_clause(span)}")
        if table.num_rows and (kind := table.column(0)[0].as_py()) != "BOOLEAN":
            hint = "Write a comparison, such as symbol = 'AAPL'."
            raise BadQuery("delete from", self.dataset.name, f"the condition is of type {kind}, not BOOLEAN", hint)
        self._require_exact(table.column(table.num_columns - 1))
        return _iter_selected_keys(table, key)

    def _require_exact(self, exact: pa.ChunkedArray) -> None:
        """Refuse to select a row by a value that a query shows as NULL, such as NaN. `exact` is the rows' `_exact`."""
        names = {name for text in exact.drop_null().unique().to_pylist() for name in json.loads(text)}
        words = self.text.lower()
        for name in sorted(names - {self.dataset.time_column}) if EXACT_COLUMN not in words else ():
            if re.search(rf"(?<!\w){re.escape(name.lower())}(?!\w)", words):
                cause = f"the condition takes values of {name} for NULL that its type in a query cannot hold"
                hint = f"Add `AND {EXACT_COLUMN} IS NULL` to keep those rows, or name {EXACT_COLUMN} to select them."
                raise BadQuery("delete from", self.dataset.name, cause, hint)

    def sample_rows(self, count: int, span: Span | None) -> pa.Table:
        """Return the first rows in a time range that satisfy the condition, with every value as text."""
        rows = f"SELECT * FROM {self._from_clause(span)} ORDER BY {self._time_column} LIMIT {count:d}"
        return self._query(f"SELECT CAST(COLUMNS(*) AS VARCHAR) FROM ({rows}) ORDER BY {self._time_column}")

    @property
    def _time_column(self) -> str:
        return quote_identifier(self.dataset.time_column)

    @property
    def _micros_expression(self) -> str:
        if not is_epoch(self.dataset):
            return f"epoch_us({self._time_column})"
        return f"TRY_CAST(floor({self._time_column}::DOUBLE * {MICROS_PER[self.dataset.time_format]}) AS BIGINT)"

    def _from_clause(self, span: Span | None) -> str:
        bounds = [
            f" AND {self._time_column} {sign} {time_literal(self.dataset, at)}"
            for sign, at in zip((">=", "<"), span or (), strict=False)
        ]
        return f"{quote_identifier(self.dataset.name)} WHERE (\n{self.text}\n){''.join(bounds)}"

    def _query(self, statement: str) -> pa.Table:
        try:
            return query(self.stores, statement, now=self.now)
        except BadQuery as exc:
            cause = exc.cause.partition("LINE ")[0].strip()  # it quotes our statement
            hint = f'Write what follows WHERE in `tiering query "SELECT * FROM {self.dataset.name} WHERE …"`.'
            raise BadQuery("delete from", self.dataset.name, cause, hint) from exc


def _key_as_text(column: Column) -> str:
    """Return the expression for a key column as text that PostgreSQL reads."""
    name = quote_identifier(column.name)
    if column.kind is Kind.BYTES:
        return rf"'\x' || hex({name})"
    if column.kind in (Kind.DATE, Kind.TIMESTAMP, Kind.TIMESTAMPTZ):
        return rf"regexp_replace(CAST({name} AS VARCHAR), ' \(BC\)(.*)', '\1 BC')"
    return f"CAST({name} AS VARCHAR)"


def _iter_selected_keys(table: pa.Table, key: Sequence[Column]) -> Iterator[tuple[bytes, datetime | None]]:
    for batch in table.to_batches(10_000):
        if not batch.num_rows:
            continue
        instants, *values = (column.to_pylist() for column in batch.columns[1:])
        times = (EPOCH + at * _MICROSECOND if at is not None and at in _DATED_MICROS else None for at in instants)
        if not key:
            yield from zip(map(parse_id, values[0]), times, strict=True)
            continue
        rows = [_with_exact_values(key, row, exact) if exact else row for *row, exact in zip(*values, strict=True)]
        yield from zip(encode_rows(rows, ["text"] * len(key)).split(b"\n"), map(table_time, times), strict=False)


def _with_exact_values(key: Sequence[Column], row: Sequence[str | None], exact: str) -> list[str | None]:
    """Fill in the values that only `_exact` can hold."""
    texts = json.loads(exact)
    return [texts.get(column.name, value) for column, value in zip(key, row, strict=True)]
