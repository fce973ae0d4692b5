"""Store the data with which Tiering detects that an application's migration has changed a table's values.

For each dataset, this is a state record and a sample of the table's rows. The functions run in the caller's
transaction.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from functools import cache

from psycopg2.extensions import connection as Connection
from pydantic import TypeAdapter

from tiering.model.migration import MigrationState, SampledRow
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch, fetch_one, fetch_value


@cache
def _state_codec() -> TypeAdapter[MigrationState]:
    return TypeAdapter(MigrationState)


@cache
def _sample_codec() -> TypeAdapter[list[SampledRow]]:
    return TypeAdapter(list[SampledRow])


def read_state(connection: Connection, dataset: str) -> tuple[int, MigrationState]:
    """Return what Tiering knows about data migrations of a dataset's table, as (record version, state).

    The version is 0 if no state is recorded, as is the case before schema version 5.
    """
    statement = "SELECT version, state::text FROM tiering.table_evidence WHERE dataset = %s"
    if has_ledger_table(connection, "tiering.table_evidence") and (row := fetch_one(connection, statement, (dataset,))):
        return row[0], _state_codec().validate_json(row[1])
    return 0, MigrationState()


def read_sample(connection: Connection, dataset: str) -> list[SampledRow] | None:
    """Return the rows sampled to detect migrations of a dataset's table, oldest first, or None if the role lacks
    access.

    The dataset must already have a recorded state.
    """
    if not fetch_value(connection, "SELECT has_column_privilege('tiering.table_evidence', 'sample', 'SELECT')"):
        return None
    text = fetch_value(connection, "SELECT sample::text FROM tiering.table_evidence WHERE dataset = %s", (dataset,))
    return _sample_codec().validate_json(text)


def put_state(
    connection: Connection, dataset: str, version: int, state: MigrationState, sample: list[SampledRow]
) -> bool:
    """Store a dataset's migration state and sample. Return False if the stored version is no longer `version`."""
    statement = """INSERT INTO tiering.table_evidence AS e VALUES (%s, %s, %s, %s) ON CONFLICT (dataset) DO UPDATE
                   SET version = excluded.version, state = excluded.state, sample = excluded.sample
                   WHERE e.version + 1 = excluded.version"""
    state = replace(state, conversion=state.conversion.redacted())
    texts = _state_codec().dump_json(state).decode(), _sample_codec().dump_json(sample).decode()
    return bool(execute(connection, statement, (dataset, version + 1, *texts)))


def read_horizon(connection: Connection, dataset: str) -> datetime | None:
    """Return the end of the newest time range that has left the hot tier or is being moved, or None if there is
    none.
    """
    statement = """SELECT greatest((SELECT end_at FROM tiering.unit WHERE dataset = %s ORDER BY begin_at DESC LIMIT 1),
                                   (SELECT max(end_at) FROM tiering.move WHERE dataset = %s AND state = ANY(%s)))"""
    horizon: datetime | None = fetch_value(connection, statement, (dataset, dataset, list(map(str, OPEN_STATES))))
    return horizon


def list_stored_tiers(connection: Connection, dataset: str) -> set[str]:
    """Return which of the warm and the cold tier have rows of a dataset."""
    statement = "SELECT DISTINCT tier FROM tiering.unit WHERE dataset = %s AND tier <> 'expired' AND row_count > 0"
    return {tier for (tier,) in fetch(connection, statement, (dataset,))}
