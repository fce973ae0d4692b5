"""Store high-water marks, the counters with which Tiering notices that a database or bucket was restored.

Each mark is written to every database and bucket. This module records the marks, which systems have received them, and
any disagreement between the systems' marks (a divergence).
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model.marks import SEQUENCES, VERSIONS_PER_MARK, Divergence, Horizons, Mark, MarkState, horizons_to_json
from tiering.stores.ledger import versions
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value, map_errors

# A divergence's `since` is the last settlement at the time it was seen. A new settlement therefore ends all of them
# without an update, and their declarations become accepted.
STATE_QUERY = """
    WITH last AS (SELECT coalesce(max(number), 0) AS settled FROM tiering.mark WHERE is_settlement)
    SELECT jsonb_build_object(
        'settled', settled, 'is_standby', pg_is_in_recovery(),
        'confirmed', (SELECT coalesce(jsonb_object_agg(store, number), '{}') FROM tiering.mark_confirmed),
        'accepted', ARRAY(SELECT token FROM tiering.divergence WHERE since < settled AND token <> ''),
        'recorded', ARRAY(SELECT to_jsonb(d) FROM tiering.divergence d WHERE since = settled ORDER BY store, seen_at))
    FROM last"""

_HORIZONS = """
    SELECT name, end_at FROM unnest(%s::text[]) AS name,
        LATERAL (SELECT end_at FROM tiering.unit WHERE dataset = name ORDER BY begin_at DESC LIMIT 1) AS newest"""

_SEQUENCE = "pg_get_serial_sequence('tiering.' || name, name || '_id')::regclass"

_LAST_IDS_AND_ROW_COUNTS = f"""
    SELECT (SELECT json_object_agg(name, coalesce(pg_sequence_last_value({_SEQUENCE}), 0))
            FROM unnest(%s::text[]) AS name),
           (SELECT json_object_agg(dataset, row_count)
            FROM (SELECT dataset, sum(row_count)::bigint AS row_count FROM tiering.unit GROUP BY dataset) sums)"""

_CHANGING = "SELECT dataset, begin_at FROM tiering.move WHERE state = 'VERIFIED' AND transition = 'delete'"


def _fetch_rows(ledger: Postgres, statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
    """Run a query on the metadata database, and return no rows if the tables that it reads do not exist yet."""
    with ledger.transaction("read", "the ledger's high-water marks") as connection:
        try:
            with map_errors("read", "the ledger's high-water marks"):
                return fetch(connection, statement, arguments or None)
        except errors.NotFound:
            connection.rollback()
            return []


def read_state(ledger: Postgres) -> MarkState:
    """Read the state of the counters that detect restores (high-water marks), in one snapshot.

    The state consists of the counter at the last reconciliation, the counter that each database and bucket has
    confirmed, and the recorded disagreements.
    """
    rows = _fetch_rows(ledger, STATE_QUERY)
    return MarkState.from_json(rows[0][0]) if rows else MarkState()


def is_ledger_unused(ledger: Postgres) -> bool:
    """Return whether Tiering's metadata tables have never recorded a dataset, a move or a high-water mark."""
    statement = """SELECT FROM tiering.dataset_definition UNION ALL SELECT FROM tiering.lake_column
                   UNION ALL SELECT FROM tiering.move UNION ALL SELECT FROM tiering.mark LIMIT 1"""
    return not _fetch_rows(ledger, statement)


def read_newest_mark_time(ledger: Postgres) -> datetime | None:
    """Return when the newest high-water mark (a counter for detecting restores) was created, or None if there is
    none.
    """
    rows = _fetch_rows(ledger, "SELECT made_at FROM tiering.mark ORDER BY number DESC LIMIT 1")
    return rows[0][0] if rows else None


def known_tokens(ledger: Postgres, marks: Collection[Mark]) -> set[str]:
    """Return the tokens that the metadata database has on record for the numbers of these high-water marks.

    A high-water mark is a counter for detecting restores, paired with a token that identifies it.
    """
    statement = "SELECT token FROM tiering.mark WHERE number = ANY(%s)"
    if not marks:
        return set()
    numbers = [mark.number for mark in marks]
    return {token for (token,) in _fetch_rows(ledger, statement, numbers)}


def read_horizons(ledger: Postgres, datasets: Iterable[str]) -> Horizons:
    """Return the time up to which each dataset's rows have been moved, which is the end of its newest moved time
    range.
    """
    return dict(_fetch_rows(ledger, _HORIZONS, list(datasets)))


def lake_location(ledger: Postgres) -> str:
    """Return the S3 location of an arbitrary Parquet file that Tiering has recorded, or "" if there is none."""
    statement = """SELECT location FROM tiering.trash WHERE store = 'lake' AND reclaimed_at IS NULL
                   UNION ALL SELECT location FROM tiering.unit WHERE tier = 'cold' AND sha256 IS NOT NULL LIMIT 1"""
    rows = _fetch_rows(ledger, statement)
    return str(rows[0][0]) if rows else ""


def chain_links(ledger: Postgres, positions: Iterable[int]) -> dict[int, tuple[str, datetime | None]]:
    """Return the hash and the time of the audit trail's entries at the given positions, omitting missing entries."""
    statement = """SELECT position, encode(hash, 'hex'), at FROM tiering.audit_chain
                   LEFT JOIN tiering.audit USING (audit_id) WHERE position = ANY(%s)"""
    return {position: (digest, at) for position, digest, at in _fetch_rows(ledger, statement, list(positions))}


def add_mark(
    ledger: Postgres, token: str, datasets: Iterable[str], *, copies_everything: bool = False
) -> tuple[Mark, list[dict[str, Any]]]:
    """Create and commit the next high-water mark, which is a counter that lets Tiering notice a later restore.

    The mark also notes how far each dataset has been moved, and the last IDs in use. These are read after the mark's
    number is allocated, so they cover all earlier marks.

    Returns:
        The mark, and the versions of time ranges that the bucket must get before it.
    """
    with ledger.transaction("add", "a high-water mark") as connection:
        statement = f"INSERT INTO tiering.mark (token, term) VALUES (%s, {versions.TERM}) RETURNING number"
        number = fetch_value(connection, statement, (token,))
        horizons = fetch(connection, _HORIZONS, (list(datasets),))
        [(last_ids, row_counts)] = fetch(connection, _LAST_IDS_AND_ROW_COUNTS, (list(SEQUENCES),))
        # In this order, a correction that commits meanwhile is in at least one of the two lists.
        changing = fetch(connection, _CHANGING)
        newest, uncopied = versions.read_for_bucket(connection, VERSIONS_PER_MARK, is_everything=copies_everything)
        mark = Mark(number, token, dict(horizons), last_ids, row_counts or {}, newest, changing)
        return mark, uncopied


def confirm_mark(connection: Connection, stores: Iterable[str], number: int) -> None:
    """Record that these databases and buckets have received the high-water mark (restore counter) with this number.

    The rows are locked in name order, which prevents deadlocks.
    """
    # Concurrent runs may confirm their marks out of order, so the number is only ever raised.
    execute(
        connection,
        """INSERT INTO tiering.mark_confirmed AS old SELECT unnest(%s::text[]), %s
           ON CONFLICT (store) DO UPDATE SET number = greatest(old.number, excluded.number)""",
        (sorted(stores), number),
    )


def record_divergences(ledger: Postgres, divergences: Iterable[Divergence], settled: int) -> None:
    """Record that databases or buckets disagree after a restore or failover. The records last until `tiering
    reconcile`.

    `settled` is the high-water mark of the last reconciliation that the caller saw. The records are ignored if another
    reconciliation has finished since.
    """
    with ledger.transaction("record", "a divergence") as connection:
        for divergence in divergences:
            horizons = None if divergence.horizons is None else json.dumps(horizons_to_json(divergence.horizons))
            execute(
                connection,
                """INSERT INTO tiering.divergence (since, store, kind, token, text, horizons)
                   VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT DO NOTHING""",
                (settled, divergence.store, divergence.kind, divergence.token, divergence.text, horizons),
            )


def mark_settled(connection: Connection, number: int) -> None:
    """Record that a reconciliation finished at this high-water mark, which clears all recorded signs of a restore."""
    execute(connection, "UPDATE tiering.mark SET is_settlement = true WHERE number = %s", (number,))


def skip_numbers(ledger: Postgres, number: int, ids: Mapping[str, int]) -> None:
    """Advance the sequences of Tiering's metadata tables so that numbers that were already used are not issued again.

    `number` is the last high-water mark, and `ids` maps table names to their last ID. No sequence is ever lowered.
    """
    raise_to = """SELECT setval(sequence, last) FROM ({}) AS wanted (sequence, last)
                  WHERE last > coalesce(pg_sequence_last_value(sequence), 0)"""
    with ledger.transaction("skip", "used ids") as connection:
        marks_query = "SELECT pg_get_serial_sequence('tiering.mark', 'number')::regclass, %s::bigint"
        execute(connection, raise_to.format(marks_query), (number,))
        ids_query = f"SELECT {_SEQUENCE}, id FROM unnest(%s::text[], %s::bigint[]) AS used (name, id)"
        execute(connection, raise_to.format(ids_query), (list(ids), list(ids.values())))
