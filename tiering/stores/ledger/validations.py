"""Store the results of data quality checks (checkpoints) in `tiering.validation_result`.

The row values that a result quotes, called samples, are stored separately in `tiering.validation_sample`.

All functions join the caller's transaction.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model import Unit
from tiering.stores.ledger.records import MoveRecord
from tiering.stores.postgres.connection import execute, fetch, fetch_value

SAMPLES = "tiering.validation_sample"

_RESULTS = """
    SELECT r.*, CASE WHEN success THEN 'passed' WHEN m.forced_because <> '' THEN 'forced'
                     WHEN m.state = 'QUARANTINED' THEN 'quarantined' ELSE 'failed' END AS outcome
    FROM tiering.validation_result r LEFT JOIN tiering.move m USING (move_id)"""
_KEY = "(dataset, begin_at, transition) = (%(dataset)s, %(begin)s, %(transition)s)"


@dataclass(frozen=True, slots=True)
class ResultRecord:
    """The summary of one stored result of a data quality check.

    Attributes:
        unit: The name of the checked time range, such as `orders/2024-01-01`.
        outcome: "passed", "quarantined" (the move is blocked), "forced" (the failure was overridden), or "failed" (the
            move has since been unblocked or cancelled).
    """

    unit: str
    dataset: str
    begin: datetime
    transition: str
    outcome: str
    suite: str
    expectations: int
    failures: int
    checked_at: datetime


def put_result(
    connection: Connection, move: MoveRecord, summary: tuple[str, int, int, bool], result: str, samples: str | None
) -> None:
    """Store the result of a move's data quality check, replacing the previous result for that time range and move type.

    `summary` holds the name of the rule set, the number of rules, the number of failed rules, and whether the check
    passed. `result` and `samples` are JSON.
    """
    arguments: dict[str, object] = dict(zip(("suite", "expectations", "failures", "success"), summary, strict=True))
    arguments |= {"dataset": move.unit.dataset, "begin": move.unit.begin, "transition": move.transition}
    arguments |= {"unit": move.unit.name, "move_id": move.move_id}
    arguments |= {"result": result, "samples": samples, "has_samples": samples is not None}
    # The old result is deleted instead of updated, so that the cascade removes its samples too.
    execute(
        connection,
        f"""DELETE FROM tiering.validation_result WHERE {_KEY};
            INSERT INTO tiering.validation_result
                   (dataset, begin_at, transition, unit, move_id, suite, expectations, failures, success, result)
            VALUES (%(dataset)s, %(begin)s, %(transition)s, %(unit)s, %(move_id)s, %(suite)s, %(expectations)s,
                    %(failures)s, %(success)s, %(result)s);
            INSERT INTO {SAMPLES} (dataset, begin_at, transition, samples)
            SELECT %(dataset)s, %(begin)s, %(transition)s, %(samples)s::json WHERE %(has_samples)s""",
        arguments,
    )


def can_read_table(connection: Connection, table: str = "tiering.validation_result") -> bool:
    """Return whether the table exists and the current role may read it. An older schema version may lack the table."""
    return bool(fetch_value(connection, "SELECT has_table_privilege(to_regclass(%s), 'SELECT')", (table,)))


def list_results(
    connection: Connection,
    dataset: str | None = None,
    unit: str | None = None,
    *,
    only_failed: bool = False,
    limit: int | None = None,
    offset: int = 0,
) -> list[ResultRecord]:
    """List the results of data quality checks for one time range, one dataset or all datasets.

    Quarantined and failed results come first. Within each group, the newest come first.
    """
    rows = fetch(
        connection,
        f"""SELECT unit, dataset, begin_at, transition, outcome, suite, expectations, failures, checked_at
            FROM ({_RESULTS}) results
            WHERE (%(dataset)s::text IS NULL OR dataset = %(dataset)s) AND (%(unit)s::text IS NULL OR unit = %(unit)s)
              AND NOT (%(only_failed)s AND success)
            ORDER BY outcome IN ('quarantined', 'failed') DESC, checked_at DESC, unit, transition
            LIMIT %(limit)s OFFSET %(offset)s""",
        {"dataset": dataset, "unit": unit, "only_failed": only_failed, "limit": limit, "offset": offset},
    )
    return [ResultRecord(*row) for row in rows]


def count_results(connection: Connection) -> dict[str, tuple[int, int]]:
    """Return the total and the failed number of stored data quality results, by dataset."""
    statement = (
        "SELECT dataset, count(*), count(*) FILTER (WHERE NOT success) FROM tiering.validation_result GROUP BY 1"
    )
    return {dataset: (count, failed) for dataset, count, failed in fetch(connection, statement)}


def read_result(connection: Connection, record: ResultRecord) -> Any:
    """Read the JSON result of a data quality check, without its sample values. Return None if it has been deleted."""
    return fetch_value(connection, f"SELECT result FROM tiering.validation_result WHERE {_KEY}", _result_key(record))


def read_samples(connection: Connection, record: ResultRecord) -> Any:
    """Read the sample row values that a data quality check stored with its result, or None if there are none."""
    return fetch_value(connection, f"SELECT samples FROM {SAMPLES} WHERE {_KEY}", _result_key(record))


def _result_key(record: ResultRecord) -> dict[str, object]:
    return {"dataset": record.dataset, "begin": record.begin, "transition": record.transition}


def forget_results(connection: Connection, unit: Unit) -> None:
    """Delete the results of a time range's data quality checks, including their sample row values."""
    statement = "DELETE FROM tiering.validation_result WHERE dataset = %s AND begin_at = %s"
    execute(connection, statement, (unit.dataset, unit.begin))


def forget_samples(connection: Connection, unit: Unit) -> None:
    """Delete the sample row values from a time range's data quality results, but keep the outcomes and counts."""
    execute(connection, f"DELETE FROM {SAMPLES} WHERE dataset = %s AND begin_at = %s", (unit.dataset, unit.begin))


def erase_samples(
    connection: Connection, datasets: Collection[str], until: datetime | None = None, *, dry_run: bool = False
) -> int:
    """Delete the sample row values from these datasets' data quality results, and return how many results had any.

    With `until`, only samples taken up to that time are deleted. With `dry_run`, they are only counted.
    """
    from_clause = f"FROM {SAMPLES} WHERE dataset = ANY(%s) AND checked_at <= coalesce(%s::timestamptz, 'infinity')"
    return execute(connection, f"{'SELECT' if dry_run else 'DELETE'} {from_clause}", (list(datasets), until))


def prune_results(connection: Connection, kept: int) -> int:
    """Delete old data quality results, and return how many were deleted.

    Each dataset keeps its newest `kept` passed results and its newest `kept` failed results, unless their rows have
    expired. A result that still blocks a move is never deleted.
    """
    return execute(
        connection,
        f"""DELETE FROM tiering.validation_result WHERE (dataset, begin_at, transition, checked_at) IN (
                SELECT dataset, begin_at, transition, checked_at
                FROM (SELECT dataset, begin_at, transition, checked_at, outcome,
                             row_number() OVER (PARTITION BY dataset, success ORDER BY checked_at DESC) AS place
                      FROM ({_RESULTS}) results) ranked
                LEFT JOIN tiering.unit USING (dataset, begin_at)
                WHERE outcome <> 'quarantined' AND (place > %s OR tier = 'expired'))""",
        (kept,),
    )
