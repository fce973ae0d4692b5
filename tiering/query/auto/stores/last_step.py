"""Let PostgreSQL finish a statement from the groups that DuckDB has computed."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from decimal import Decimal

import pyarrow as pa
from psycopg2 import sql

from tiering.model.time_settings import TimeSettings
from tiering.query.auto.plan.steps import LastStep
from tiering.query.postgres.results import convert_result
from tiering.query.postgres.stores.session import ResultColumn, open_session
from tiering.query.statement import InexactValues
from tiering.stores.postgres.connection import Postgres

_NUMERIC = ("numeric", 'pg_catalog."numeric"')


def run_last_step(
    database: Postgres, step: LastStep, groups: pa.Table, columns: Sequence[ResultColumn], times: TimeSettings
) -> pa.Table:
    """Return the statement's result.

    Raises:
        BadQuery: An expression fails.
        InexactValues: A value cannot be passed on, or the result depends on decimal places that DuckDB has added.
    """
    try:
        arrays = [sql.Literal([_as_text(value) for value in column.to_pylist()]) for column in groups.columns]
    except (OverflowError, ValueError) as exc:
        raise InexactValues("query", "SQL", "a date is outside the years 1 to 9999") from exc
    names = [f"c{number}" for number in range(1, len(arrays) + 1)]
    with open_session(database, [], times) as session:

        def run(source: str) -> pa.Table:
            statement = f"SELECT {', '.join(step.select_list)} FROM {source} AS groups ({', '.join(names)})"
            texts = session.run_select(f"{statement} {step.clauses}", columns)
            return convert_result(texts, [column.type_oid for column in columns])

        typed_arrays = [
            f"{array.as_string(session.connection)}::text[]::{pg_type}[]"
            for array, pg_type in zip(arrays, step.types, strict=True)
        ]
        source = f"unnest({', '.join(typed_arrays)})"
        result = run(source)
        # DuckDB pads all values of a column with zeros, and PostgreSQL gives a quotient at least as many decimal places
        # as its operands. The true places are between these and none, so a result that is the same for both is right.
        trimmed = [
            f"pg_catalog.trim_scale({name})" if pg_type in _NUMERIC else name
            for name, pg_type in zip(names, step.types, strict=True)
        ]
        if trimmed != names:
            other = run(f"(SELECT {', '.join(trimmed)} FROM {source} AS padded ({', '.join(names)}))")
            if _list_values(other) != _list_values(result):
                raise InexactValues("query", "SQL", "a result depends on the trailing zeros of a number")
    return result


def _list_values(rows: pa.Table) -> list[object]:
    """Return the columns in a form in which numbers are equal whatever their decimal places."""
    return [column.to_pylist() if pa.types.is_decimal(column.type) else column for column in rows.columns]


def _as_text(value: object) -> str | None:
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, date):
        return value.isoformat()
    return None if value is None else str(value)
