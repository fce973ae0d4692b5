"""Let PostgreSQL finish a statement from the groups that DuckDB has computed."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from decimal import Decimal

import pyarrow as pa
from psycopg2 import sql

from tiering.model.time_settings import TimeSettings
from tiering.query.auto.plan.steps import LastStep
from tiering.query.plan.syntax import BadQuery
from tiering.query.postgres.results import convert_result
from tiering.query.postgres.stores.session import ResultColumn, open_session
from tiering.stores.postgres.connection import Postgres


def run_last_step(
    database: Postgres, step: LastStep, groups: pa.Table, columns: Sequence[ResultColumn], times: TimeSettings
) -> pa.Table:
    """Return the statement's result. Raises BadQuery if an expression fails, or a value cannot be passed on."""
    try:
        arrays = [sql.Literal([_as_text(value) for value in column.to_pylist()]) for column in groups.columns]
    except (OverflowError, ValueError) as exc:
        raise BadQuery("query", "SQL", "a date is outside the years 1 to 9999", "") from exc
    with open_session(database, [], times) as session:
        typed_arrays = [
            f"{array.as_string(session.connection)}::text[]::{pg_type}[]"
            for array, pg_type in zip(arrays, step.types, strict=True)
        ]
        names = ", ".join(f"c{number}" for number in range(1, len(arrays) + 1))
        source = f"unnest({', '.join(typed_arrays)}) AS groups ({names})"
        texts = session.run_select(f"SELECT {', '.join(step.select_list)} FROM {source} {step.clauses}", columns)
    return convert_result(texts, [column.type_oid for column in columns])


def _as_text(value: object) -> str | None:
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, date):
        return value.isoformat()
    return None if value is None else str(value)
