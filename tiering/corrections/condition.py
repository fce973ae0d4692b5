"""Find the keys of the rows that match the SQL condition of a delete.

PostgreSQL evaluates the condition for a table, and DuckDB evaluates it for MongoDB documents.
"""

from __future__ import annotations

import logging
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cache
from typing import Any, ClassVar, override

import pyarrow as pa

from tiering import errors
from tiering.corrections.plan import SelectedKeys, Span, table_time
from tiering.corrections.stores.postgres import count_hot_matches, row_hash
from tiering.lifecycle.schema import read_layout
from tiering.model import EXACT_COLUMN, Dataset
from tiering.model.table_time import time_axis, time_literal
from tiering.model.text import plural
from tiering.model.time_settings import TIERING_TIMES, TimeSettings
from tiering.model.unfinished import Staleness
from tiering.policy.spans import EARLIEST, EPOCH, LATEST
from tiering.query import (
    AmbiguousId,
    QueryOptions,
    UncomparableValues,
    list_tiered_tables,
    quote_identifier,
    quote_literal,
)
from tiering.query.api import query
from tiering.query.plan import BadQuery, InexactTimes
from tiering.query.postgres.api import CHUNK_TABLE, query_by_chunks
from tiering.stores.bson.keys import id_key
from tiering.stores.bson.text import parse_id
from tiering.stores.opening import Stores
from tiering.stores.postgres.copy_text import encode_rows
from tiering.stores.postgres.time_settings import FIXED_TEXT

log = logging.getLogger(__name__)

SAMPLE_CHARACTERS_MAX = 65_536
_SUBQUERY = re.compile(r"(?<![a-z_])(select|table)(?![a-z_])", re.IGNORECASE)
_MICROSECOND = timedelta(microseconds=1)
_DATED_MICROS = range((EARLIEST - EPOCH) // _MICROSECOND, (LATEST - EPOCH) // _MICROSECOND)

TextRow = dict[str, str | None]


class TooManyRows(errors.RowsRefused):
    """Raised when a condition selects more rows than the caller allows. The search stops early, so the total is
    unknown.
    """


def too_many_rows_error(operation: str, dataset: Dataset, rows_max: int) -> TooManyRows:
    """Build the error for a condition that selects more rows than `--max-rows` allows."""
    cause = f"the condition selects more than the maximum of {plural(rows_max, 'row')}"
    hint = "Nothing was changed. Check the condition, or raise the maximum. A dry run counts all selected rows."
    return TooManyRows(operation, dataset.name, cause, hint)


@dataclass(frozen=True, slots=True)
class RowCondition(ABC):
    """A SQL WHERE condition that selects the rows to delete or update in a dataset.

    If the search needs a file that is in S3 Deep Archive, a restore of that file is requested at the time `now`. For a
    condition written by a user, `times` must be the time zone and date style that the user expects.
    """

    stores: Stores
    dataset: Dataset
    text: str
    now: datetime
    times: TimeSettings = field(default=TIERING_TIMES, kw_only=True)
    _warn: Callable[[str], None] = field(default_factory=lambda: cache(log.warning), init=False, compare=False)
    """Each warning is logged once, although the condition is evaluated several times."""

    operation: ClassVar[str] = "delete from"

    @abstractmethod
    def find_keys(self, span: Span | None, rows_max: int | None = None) -> SelectedKeys:
        """Return the key and the time of each row that satisfies the condition.

        Raises:
            BadQuery: The text is not a single boolean expression, or it would wrongly treat some stored values as NULL.
            TooManyRows: More than `rows_max` rows match.
        """

    @abstractmethod
    def sample_rows(self, count: int, span: Span | None) -> list[TextRow]:
        """Return the first rows in a time range that satisfy the condition."""

    @property
    def _time_column(self) -> str:
        return quote_identifier(self.dataset.time_column)

    def _from_clause(self, span: Span | None) -> str:
        bounds = f" AND {self._span_condition(span)}" if span else ""
        return f"{quote_identifier(self.dataset.name)} WHERE (\n{self.text}\n){bounds}"

    def _span_condition(self, span: Span) -> str:
        return span_condition(self.dataset, span)


def span_condition(dataset: Dataset, span: Span) -> str:
    """Return a SQL condition for the rows of a time range. The query must use the dataset's name as the table alias."""
    time = f"{quote_identifier(dataset.name)}.{quote_identifier(dataset.time_column)}"
    return f"{time} >= {time_literal(dataset, span[0])} AND {time} < {time_literal(dataset, span[1])}"


def build_condition(
    stores: Stores, dataset: Dataset, text: str, now: datetime, times: TimeSettings = TIERING_TIMES
) -> RowCondition:
    """Wrap the text of a WHERE clause in a `TableCondition` for a table, or in a `DocumentCondition` for a
    collection.
    """
    stores = stores.tolerating(dataset, Staleness.DELETE)
    condition_class = TableCondition if dataset in list_tiered_tables(stores) else DocumentCondition
    return condition_class(stores, dataset, text, now, times=times)


class TableCondition(RowCondition):
    """A condition on a table, which selects the same rows as PostgreSQL's DELETE would."""

    @override
    def find_keys(self, span: Span | None, rows_max: int | None = None) -> SelectedKeys:
        return self._read_keys(self._query_at_most(self._key_expressions(), span, rows_max))

    def _key_expressions(self) -> list[str]:
        return key_expressions(self.stores, self.dataset, self.times)

    @override
    def _span_condition(self, span: Span) -> str:
        axis = time_axis(self.dataset)
        if self.times.is_utc or not axis.is_native:
            return span_condition(self.dataset, span)
        # A `timestamptz` would be compared with a date or a timestamp in the user's zone. Untyped text is not shifted.
        time = f"{quote_identifier(self.dataset.name)}.{self._time_column}"
        return f"{time} >= '{axis.bound(span[0])}' AND {time} < '{axis.bound(span[1])}'"

    def _query_at_most(self, expressions: Sequence[str], span: Span | None, rows_max: int | None) -> list[pa.Table]:
        """Run the query for the matching rows, but raise TooManyRows as soon as more than `rows_max` rows are found."""
        if rows_max is None:
            return self._query(expressions, span)
        # The engine copies all hot and warm rows before it evaluates the first. So the hot table is asked directly
        # first, unless a subquery could mean another table there.
        if not _SUBQUERY.search(self.text):
            self._query(expressions, span, "AND false")  # this reads no row, and raises unless the text is valid
            selection = self._from_clause(span)
            hot_count = count_hot_matches(self.stores.hot, self.dataset, selection, rows_max + 1, self.times)
            if hot_count > rows_max:
                raise too_many_rows_error(self.operation, self.dataset, rows_max)
        chunks = self._query(expressions, span, f"LIMIT {rows_max + 1:d}", rows_max + 1)
        if sum(chunk.num_rows for chunk in chunks) > rows_max:
            raise too_many_rows_error(self.operation, self.dataset, rows_max)
        return chunks

    def _read_keys(self, chunks: Sequence[pa.Table]) -> SelectedKeys:
        batches = [batch for chunk in chunks for batch in chunk.to_batches()]
        keys: Iterable[bytes] = (key for batch in batches for key in encode_keys(batch.columns[1:]))
        if self.dataset.append_only:
            keys = number_duplicates(keys)
        times = (table_time(_time_of_micros(at)) for batch in batches for at in batch[0].to_pylist())
        return zip(keys, times, strict=True)

    @override
    def sample_rows(self, count: int, span: Span | None) -> list[TextRow]:
        names = [column.name for column in read_layout(self.stores, self.dataset).live]
        texts = [f"left({quote_identifier(name)}::text, {SAMPLE_CHARACTERS_MAX})" for name in names]
        # The preview shows every column as it is stored. The search has checked those that the condition uses.
        preview = replace(self, stores=self.stores.tolerating(self.dataset, *Staleness))
        return [dict(zip(names, row, strict=True)) for row in preview._query_first_rows(texts, count, span)]

    def _query_first_rows(self, expressions: Sequence[str], count: int, span: Span | None) -> list[tuple[Any, ...]]:
        chunks = self._query(expressions, span, f"ORDER BY 1 LIMIT {count:d}")
        rows = [row for chunk in chunks for row in _list_rows(chunk.columns)]
        rows.sort(key=lambda row: _time_of_micros(row[0]) or LATEST)
        return [row[1:] for row in rows[:count]]

    def _query(
        self, expressions: Sequence[str], span: Span | None, ending: str = "", rows_enough: int | None = None
    ) -> list[pa.Table]:
        """Query all tiers for the matching rows. Each result row has the time in microseconds, followed by
        `expressions`.
        """
        micros = time_axis(self.dataset).micros_sql(self._time_column)
        # Text that closes the parenthesis of the WHERE clause cannot also be valid inside CASE.
        checked_micros = f"CASE WHEN true THEN {micros} WHEN\n{self.text}\nTHEN NULL END"
        rows = f"{CHUNK_TABLE} AS {self._from_clause(span)}"
        statement = f"SELECT {checked_micros}, {', '.join(expressions)} FROM {rows} {ending}"
        options = QueryOptions(self.now, self._warn, times=self.times)
        try:
            return query_by_chunks(self.stores, self.dataset, statement, options, rows_enough)
        except BadQuery as exc:
            cause = exc.cause.replace("argument of CASE/WHEN", "a condition")
            raise BadQuery(self.operation, self.dataset.name, cause, self._hint) from exc

    @property
    def _hint(self) -> str:
        return (
            "PostgreSQL evaluates the condition. Write only the text that would follow WHERE in `tiering query "
            f'--engine postgres "SELECT * FROM {self.dataset.name} WHERE …"`.'
        )


def key_expressions(stores: Stores, dataset: Dataset, times: TimeSettings = TIERING_TIMES) -> list[str]:
    """Return the SQL expressions that identify a row.

    The query must run with the time settings `times`, and use the dataset's name as the table alias.
    """
    layout = read_layout(stores, dataset)  # in any case, or a missing table would be blamed on the condition
    values = [f"{quote_identifier(dataset.name)}.{quote_identifier(name)}" for name in dataset.key]
    if dataset.append_only:
        as_text = "{}::text" if times.prints_like_tiering else f"{FIXED_TEXT}({{}})"
        values.append(row_hash([column.name for column in layout.live], dataset.name, as_text))
    return values


def encode_keys(columns: Sequence[pa.Array]) -> list[bytes]:
    """Encode the key columns of each row as one line in PostgreSQL's COPY text format."""
    rows = _list_rows(columns)
    return encode_rows(rows, ["text"] * len(columns)).split(b"\n")[: len(rows)]


def _list_rows(columns: Sequence[pa.Array | pa.ChunkedArray]) -> list[tuple[Any, ...]]:
    return list(zip(*(column.to_pylist() for column in columns), strict=True))


def number_duplicates(keys: Iterable[bytes]) -> Iterator[bytes]:
    """Append a running number to each repeated key, so that identical rows are counted separately."""
    counts = Counter[bytes]()
    for key in keys:
        counts[key] += 1
        yield key if counts[key] == 1 else b"%s %d" % (key, counts[key])


def _time_of_micros(micros: int | str | None) -> datetime | None:
    return EPOCH + int(micros) * _MICROSECOND if micros is not None and int(micros) in _DATED_MICROS else None


class DocumentCondition(RowCondition):
    """A condition on a collection, which selects the same documents as `tiering query` would."""

    @override
    def find_keys(self, span: Span | None, rows_max: int | None = None) -> SelectedKeys:
        # Text that closes the parenthesis of the WHERE clause cannot also be valid inside CASE.
        condition_type = f"typeof(CASE WHEN true THEN\n{self.text}\nEND)"
        # With `_exact` in the result, the time is not checked unless the condition uses it (plan/field_uses.py).
        expressions = [condition_type, self._time_column, "_id", EXACT_COLUMN]
        select_list = ", ".join(f'{expression} AS "delete {number}"' for number, expression in enumerate(expressions))
        limit = "" if rows_max is None else f" LIMIT {rows_max + 1:d}"
        table = self._query(f"SELECT {select_list} FROM {self._from_clause(span)}{limit}")
        if table.num_rows and (kind := table.column(0)[0].as_py()) != "BOOLEAN":
            hint = "Write a comparison, such as symbol = 'AAPL'."
            raise BadQuery("delete from", self.dataset.name, f"the condition is of type {kind}, not BOOLEAN", hint)
        if rows_max is not None and table.num_rows > rows_max:
            raise too_many_rows_error(self.operation, self.dataset, rows_max)
        return (
            (id_key(parse_id(id_text)), _time_of_micros(at))
            for batch in table.to_batches(10_000)
            for at, id_text in zip(batch[1].cast(pa.int64()).to_pylist(), batch[2].to_pylist(), strict=True)
        )

    @override
    def sample_rows(self, count: int, span: Span | None) -> list[TextRow]:
        dataset = self.dataset
        texts = ["_id"]
        for name in (dataset.time_column, *(item.name for item in dataset.fields)):
            column = quote_identifier(name)
            texts.append(f"coalesce({column}::VARCHAR, {EXACT_COLUMN} ->> {quote_literal(name)}) COLLATE C AS {column}")
        time = f"{quote_identifier(dataset.name)}.{self._time_column}"
        statement = f"SELECT {', '.join(texts)} FROM {self._from_clause(span)} ORDER BY {time} LIMIT {count:d}"
        # The search has already given the condition's warnings. Those of our own casts would only mislead.
        return list(query(self.stores, statement, now=self.now, warn=lambda _: None, times=self.times).to_pylist())

    def _query(self, statement: str) -> pa.Table:
        try:
            return query(self.stores, statement, now=self.now, warn=self._warn, times=self.times, is_strict=True)
        except InexactTimes as exc:
            raise BadQuery(
                "delete from", self.dataset.name, "the condition could select the wrong documents", exc.hint
            ) from exc
        except (AmbiguousId, UncomparableValues) as exc:
            raise BadQuery("delete from", self.dataset.name, exc.cause, exc.hint) from exc
        except BadQuery as exc:
            cause = exc.cause.partition("LINE ")[0].strip()  # it quotes our statement
            hint = (
                'As the condition, write only the text that would follow WHERE in `tiering query "SELECT * FROM '
                f'{self.dataset.name} WHERE …"`.'
            )
            raise BadQuery("delete from", self.dataset.name, cause, hint) from exc
