"""Run the data quality checks that Tiering cannot evaluate itself, by calling Great Expectations.

Table rows are validated in PostgreSQL through SQLAlchemy. MongoDB documents, and the few expectations without a SQL
implementation, are validated with pandas. pandas works in batches if each row can be tested independently, and
otherwise loads whole columns.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering.lifecycle.checkpoints.engines import columns_read, find_problems, is_row_wise, needs_pandas
from tiering.lifecycle.checkpoints.gx import Json, run_gx_checkpoint
from tiering.model import EXACT_COLUMN
from tiering.stores.arrow.sizes import decode_dictionary
from tiering.stores.postgres import read_only_engine

if TYPE_CHECKING:
    import pandas

__all__ = ["BatchValidator", "find_problems", "validate_relation"]

Expectations = Sequence[Mapping[str, Any]]

BATCH_ROWS = 200_000
BATCH_BYTES = 32 << 20
"""How many bytes of rows are buffered for each call to Great Expectations. Even a small call takes about 50 ms."""

WHOLE_BYTES_MAX = 1 << 30
"""The memory limit for data quality checks that need all values of a column in pandas at once."""

SAMPLES_MAX = 5
ITEMS_MAX = 50
TEXT_MAX = 200

_SUMMARY: Json = {"result_format": "SUMMARY", "partial_unexpected_count": SAMPLES_MAX}
_SAMPLE_FIELDS = ("partial_unexpected_list", "partial_unexpected_index_list", "unexpected_rows")
_COUNT_FIELDS = ("element_count", "unexpected_count", "missing_count")
_KEPT_FIELDS = (
    *("observed_value", "unexpected_index_column_names", *_COUNT_FIELDS, *_SAMPLE_FIELDS),
    *("unexpected_percent", "missing_percent", "unexpected_percent_total", "unexpected_percent_nonmissing"),
)


def validate_relation(
    connection: Connection, relation: sql.Composable, expectations: Expectations, key: Sequence[str]
) -> list[Json]:
    """Validate the rows of a PostgreSQL table or subquery with Great Expectations, and return one result per
    expectation.

    Great Expectations uses its own read-only session, so the rows must be committed and not in a temporary table. An
    expectation that raises an error counts as failed.

    Raises:
        TransientError: The server was unavailable, so nothing is known about the rows.
    """
    in_pandas = [config for config in expectations if needs_pandas(config)]
    in_sql = [config for config in expectations if not needs_pandas(config)]
    from_pandas = iter(_validate_in_pandas(connection, relation, in_pandas, key) if in_pandas else ())
    from_sql = iter(_validate_in_sql(connection, relation, in_sql, key) if in_sql else ())
    return [next(from_pandas if needs_pandas(config) else from_sql) for config in expectations]


def _validate_in_sql(
    connection: Connection, relation: sql.Composable, expectations: Expectations, key: Sequence[str]
) -> list[Json]:
    # SQLAlchemy takes a colon for the start of a parameter, also in a literal such as a time.
    query = sql.SQL("SELECT * FROM {}").format(relation).as_string(connection).replace(":", r"\:")
    summary = _SUMMARY | ({"unexpected_index_column_names": list(key)} if key else {})
    with read_only_engine.open_connector(connection, "checkpoint") as connect:

        def define_batch(sources: Any) -> Any:
            url = "postgresql+psycopg2://guest@localhost/unit"  # only chooses the dialect: `creator` connects
            source = sources.add_postgres("unit", connection_string=url, kwargs={"creator": connect})
            return source.add_query_asset("rows", query).add_batch_definition_whole_table("all")

        # Only this format has the rows of a custom query. GX limits each of its lists to 200 entries.
        queries = [config for config in expectations if config["type"] == "unexpected_rows_expectation"]
        others = [config for config in expectations if config not in queries]
        from_queries = iter(run_gx_checkpoint(define_batch, queries, {"result_format": "COMPLETE"}) if queries else ())
        from_others = iter(run_gx_checkpoint(define_batch, others, summary) if others else ())
    return [_trim_result(next(from_queries if config in queries else from_others)) for config in expectations]


def _validate_in_pandas(
    connection: Connection, relation: sql.Composable, expectations: Expectations, key: Sequence[str]
) -> list[Json]:
    import pandas

    validator = BatchValidator(expectations, key)
    needed_columns = columns_read(expectations)
    for names, rows in read_only_engine.read_rows(
        connection, relation, needed_columns and needed_columns | set(key), BATCH_ROWS, BATCH_BYTES
    ):
        validator.add_frame(pandas.DataFrame(rows, columns=names, dtype=object).infer_objects())
    return validator.results()


class BatchValidator:
    """Validates rows that arrive in batches, using Great Expectations and pandas.

    Expectations that depend on the order of rows see them in the order of `key`.
    """

    def __init__(self, expectations: Expectations, key: Sequence[str]) -> None:
        self._expectations = list(expectations)
        self._key = list(key)
        self._row_wise = [config for config in expectations if is_row_wise(config)]
        self._whole = [config for config in expectations if config not in self._row_wise]
        self._totals: list[Json] = []
        self._pending: list[pandas.DataFrame] = []
        self._kept: list[pandas.DataFrame] = []
        self._pending_bytes = self._kept_bytes = 0

    def add(self, rows: pa.RecordBatch) -> None:
        """Add an Arrow batch to the rows that are being validated."""
        if not self._expectations:
            return
        names = self._select_columns([name for name in rows.schema.names if name not in ("_raw", EXACT_COLUMN)], None)
        table = pa.table({name: _decode_array(rows.column(name)) for name in names})
        self.add_frame(table.to_pandas(integer_object_nulls=True))

    def add_frame(self, frame: pandas.DataFrame) -> None:
        """Add a pandas data frame to the rows that are being validated."""
        if self._row_wise:
            self._pending.append(frame)
            self._pending_bytes += int(frame.memory_usage(deep=True).sum())
            if sum(map(len, self._pending)) >= BATCH_ROWS or self._pending_bytes >= BATCH_BYTES:
                self._validate_pending()
        if self._whole and self._kept_bytes <= WHOLE_BYTES_MAX:
            self._kept.append(frame[self._select_columns(list(frame.columns), self._whole)])
            self._kept_bytes += int(self._kept[-1].memory_usage(deep=True).sum())

    def results(self) -> list[Json]:
        """Finish the validation after the last batch of rows, and return one Great Expectations result per
        expectation.
        """
        if self._row_wise and (self._pending or not self._totals):
            self._validate_pending()
        row_wise = iter(self._totals)
        whole = iter(self._validate_whole() if self._whole else ())
        return [next(row_wise if config in self._row_wise else whole) for config in self._expectations]

    def _select_columns(self, names: Sequence[str], expectations: Expectations | None) -> list[str]:
        needed_columns = columns_read(expectations or self._expectations)
        return [name for name in names if needed_columns is None or name in needed_columns or name in self._key]

    def _validate_pending(self) -> None:
        results = self._validate(self._pending, self._row_wise, is_ordered=False)
        self._totals = (
            [_combine_results(*pair) for pair in zip(self._totals, results, strict=True)] if self._totals else results
        )
        self._pending = []
        self._pending_bytes = 0

    def _validate_whole(self) -> list[Json]:
        if self._kept_bytes <= WHOLE_BYTES_MAX:
            return self._validate(self._kept, self._whole, is_ordered=True)
        message = (
            f"the columns of this expectation need more than {WHOLE_BYTES_MAX >> 20} MiB in pandas. Give the dataset "
            "a shorter `unit`, or remove the expectation"
        )
        return [_error_result(config, message) for config in self._whole]

    def _validate(self, frames: list[pandas.DataFrame], expectations: Expectations, is_ordered: bool) -> list[Json]:
        import pandas

        empty_frame = pandas.DataFrame(columns=sorted({*(columns_read(expectations) or ()), *self._key}))
        frame = pandas.concat(frames or [empty_frame], ignore_index=True)
        key = [name for name in self._key if name in frame.columns]
        if is_ordered and key:
            frame = frame.sort_values(key, ignore_index=True)
        results = run_gx_checkpoint(_define_frame, expectations, _SUMMARY, {"dataframe": frame})
        return [_trim_result(_with_sample_keys(result, frame[key])) for result in results]


def _define_frame(sources: Any) -> Any:
    return sources.add_pandas("unit").add_dataframe_asset("rows").add_batch_definition_whole_dataframe("all")


def _decode_array(array: pa.Array) -> pa.Array:
    """Convert a dictionary-encoded or decimal Arrow array to a type that pandas compares by value."""
    if pa.types.is_dictionary(array.type):
        return decode_dictionary(array)
    if pa.types.is_decimal(array.type):
        return array.cast(pa.decimal128(array.type.precision, array.type.scale))
    return array


def _with_sample_keys(result: Json, keys: pandas.DataFrame) -> Json:
    """Replace the positions of the failing sample rows in a validation result with the keys of those rows.

    If Great Expectations did this itself, it would look up the key of every failing row.
    """
    positions = result["result"].get("partial_unexpected_index_list")
    if not positions or keys.columns.empty:
        return result
    samples = []
    for row in keys.iloc[positions].to_dict("records"):
        samples.append({name: str(value) for name, value in row.items()})
    key_fields = {"partial_unexpected_index_list": samples, "unexpected_index_column_names": list(keys.columns)}
    return result | {"result": result["result"] | key_fields}


def _combine_results(total: Json, batch: Json) -> Json:
    """Combine the results of two batches into the one that Great Expectations gives for their rows together."""
    for outcome in (total, batch):
        if "unexpected_count" not in outcome["result"]:  # the expectation raised an error
            return outcome
    first = total["result"]
    second = batch["result"]
    result = first | {name: (first[name] or 0) + (second[name] or 0) for name in _COUNT_FIELDS if name in first}
    for name in _SAMPLE_FIELDS:
        if name in first or name in second:
            result[name] = [*first.get(name, ()), *second.get(name, ())][:SAMPLES_MAX]
    rows, unexpected, missing = (result.get(name, 0) for name in _COUNT_FIELDS)
    shares = {
        "unexpected_percent": (unexpected, rows - missing),
        "unexpected_percent_nonmissing": (unexpected, rows - missing),
        "unexpected_percent_total": (unexpected, rows),
        "missing_percent": (missing, rows),
    }
    result |= {name: part / whole * 100 if whole else None for name, (part, whole) in shares.items() if name in result}
    mostly = total["expectation_config"].get("kwargs", {}).get("mostly", 1)
    success = rows == missing or (rows - missing - unexpected) / (rows - missing) >= mostly
    return total | {"success": success, "result": result}


def _trim_result(outcome: Json) -> Json:
    """Shrink a Great Expectations result to its counts, a few short samples, and at most one error message."""
    info = outcome.get("exception_info") or {}
    infos = [info] if "raised_exception" in info else [value for value in info.values() if isinstance(value, dict)]
    if messages := [str(entry.get("exception_message")) for entry in infos if entry.get("raised_exception")]:
        return _error_result(outcome["expectation_config"], messages[0].partition("\n[SQL:")[0].strip())
    fields = outcome.get("result") or {}
    if rows := (fields.get("details") or {}).get("unexpected_rows"):
        fields = fields | {"unexpected_rows": rows}
    result = {
        name: _truncate_json(fields[name], SAMPLES_MAX if name in _SAMPLE_FIELDS else ITEMS_MAX)
        for name in _KEPT_FIELDS
        if name in fields
    }
    return _build_result(outcome["expectation_config"], bool(outcome["success"]), result, None)


def _error_result(expectation: Mapping[str, Any], message: str) -> Json:
    return _build_result(expectation, False, {}, message[: 2 * TEXT_MAX])


def _build_result(expectation: Mapping[str, Any], success: bool, result: Json, error: str | None) -> Json:
    info = {"raised_exception": error is not None, "exception_message": error, "exception_traceback": None}
    config = dict(expectation)
    return {"success": success, "expectation_config": config, "result": result, "meta": {}, "exception_info": info}


def _truncate_json(value: object, items_max: int) -> object:
    """Shorten the lists and strings in a JSON value, and convert NaN and infinities to strings."""
    if isinstance(value, dict):
        return {name: _truncate_json(item, ITEMS_MAX) for name, item in list(value.items())[:ITEMS_MAX]}
    if isinstance(value, list):
        return [_truncate_json(item, ITEMS_MAX) for item in value[:items_max]]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value[:TEXT_MAX] if isinstance(value, str) else value
