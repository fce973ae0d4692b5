"""Append to and read the history of each time range, the table `tiering.unit_version`.

The functions run in the caller's transaction. model/versions.py explains what a version records.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from datetime import datetime
from typing import Any

from psycopg2.extensions import connection as Connection

from tiering.model import Unit
from tiering.model.versions import CORRECTIONS, Cause, Change, Place, Version
from tiering.stores.postgres.connection import execute, fetch, fetch_value

VERSIONS_KEPT = 100
"""How many versions of each time range the sweep keeps, besides those whose saved rows still exist."""

AGREEMENT_ACTION = "reconcile-agreement"
"""The audit trail's record that a reconciliation found nothing to repair after a change of the owner."""

TERM = "(SELECT coalesce(max((claim->>'epoch')::bigint), 0) FROM tiering.installation)"

AS_JSON = """json_build_object(
    'token', token, 'parent', coalesce(parent::text, ''), 'dataset', dataset, 'begin', begin_at AT TIME ZONE 'UTC',
    'end', end_at AT TIME ZONE 'UTC', 'cause', cause, 'place', place, 'key', object_key, 'generation', generation,
    'row_count', row_count, 'move_id', move_id, 'term', term, 'mark_number', mark_number, 'number', number,
    'hot_mark', hot_mark, 'undone_move_ids', undone_move_ids, 'returned_move_ids', returned_move_ids,
    'checksum', checksum, 'child_rows', child_rows)"""

_APPEND = f"""
    INSERT INTO tiering.unit_version (parent, dataset, begin_at, end_at, cause, place, object_key, generation,
                                      row_count, move_id, term, mark_number, hot_mark, undone_move_ids,
                                      returned_move_ids, checksum, child_rows)
    SELECT parent.token, %(dataset)s, %(begin)s, %(end)s,
           CASE WHEN u.row_count = parent.row_count + %(added_count)s THEN 'append' ELSE %(cause)s END,
           coalesce(u.tier, %(place)s, parent.place, 'hot'),
           coalesce(substring(u.location FROM '/(lake/[^/]+/year=.+)$'), ''), coalesce(u.generation, 1),
           coalesce(u.row_count, 0), %(move_id)s, {TERM}, (SELECT coalesce(max(number), 0) FROM tiering.mark),
           %(hot_mark)s, %(undone_move_ids)s::bigint[], %(returned_move_ids)s::bigint[],
           CASE WHEN u.tier = 'cold' THEN coalesce(%(checksum)s, parent.checksum, '') ELSE '' END, %(child_rows)s
    FROM (SELECT) AS one_row
    LEFT JOIN tiering.unit u ON u.dataset = %(dataset)s AND u.begin_at = %(begin)s
    LEFT JOIN (SELECT token, place, row_count, checksum FROM tiering.unit_version
               WHERE dataset = %(dataset)s AND begin_at = %(begin)s ORDER BY number DESC LIMIT 1) AS parent ON true"""


def append_version(
    connection: Connection,
    unit: Unit,
    change: Change,
    *,
    checksum: str | None = None,
    is_forgotten: bool = False,
    is_empty: bool = False,
) -> None:
    """Record the state that a time range has in the caller's transaction as its next version.

    Call this after changing or locking the range's row in `tiering.unit`, so that no other version can get the same
    parent. Without a `checksum`, the file is the same as before. `is_forgotten` says that the row was just deleted.
    `is_empty` says that a range without a row has lost its moved rows on purpose, if the cause does not.
    """
    place = None
    if is_empty or (is_forgotten and change.cause in (*CORRECTIONS, Cause.ERASE)):
        place = Place.EMPTY
    elif is_forgotten or change.cause is Cause.UNDO_DELETE:
        place = Place.HOT
    arguments = {
        "dataset": unit.dataset,
        "begin": unit.begin,
        "end": unit.end,
        "cause": change.cause,
        "place": place,
        "added_count": change.added_count,
        "move_id": change.move_id,
        "hot_mark": change.hot_mark,
        "undone_move_ids": list(change.undone_move_ids),
        "returned_move_ids": list(change.returned_move_ids),
        "checksum": checksum,
        "child_rows": json.dumps(dict(change.child_rows)),
    }
    execute(connection, _APPEND, arguments)


def read_versions(connection: Connection, dataset: str, begins: Collection[datetime]) -> dict[datetime, list[Version]]:
    """Read the versions of the time ranges that start at `begins`, oldest first."""
    statement = f"SELECT {AS_JSON} FROM tiering.unit_version WHERE dataset = %s AND begin_at = ANY(%s) ORDER BY number"
    versions: dict[datetime, list[Version]] = defaultdict(list)
    for (document,) in fetch(connection, statement, (dataset, list(begins))) if begins else ():
        version = Version.from_json(document)
        versions[version.begin].append(version)
    return versions


def read_all_versions(connection: Connection, dataset: str) -> dict[datetime, list[Version]]:
    """Read the versions of all time ranges of a dataset, oldest first."""
    statement = "SELECT DISTINCT begin_at FROM tiering.unit_version WHERE dataset = %s"
    return read_versions(connection, dataset, [begin for (begin,) in fetch(connection, statement, (dataset,))])


def read_key_versions(connection: Connection, dataset: str, begins: Collection[datetime] | None) -> dict[datetime, str]:
    """Return the token of each time range's last version that may have removed or changed moved rows, if it has one."""
    statement = """SELECT DISTINCT ON (begin_at) begin_at, token::text FROM tiering.unit_version
                   WHERE dataset = %(dataset)s AND cause <> ALL(%(keeping)s)
                     AND (%(is_all)s OR begin_at = ANY(%(begins)s))
                   ORDER BY begin_at, number DESC"""
    keeping = [str(cause) for cause in (Cause.MOVE, Cause.APPEND, Cause.STORE, Cause.UNDO_DELETE)]
    arguments = {"dataset": dataset, "keeping": keeping, "is_all": begins is None, "begins": list(begins or ())}
    return dict(fetch(connection, statement, arguments))


def read_last_number(connection: Connection) -> int:
    """Return the number of the ledger's newest version, or 0."""
    return int(fetch_value(connection, "SELECT coalesce(max(number), 0) FROM tiering.unit_version"))


def list_returns_after(connection: Connection, dataset: str, mark_number: int) -> set[datetime]:
    """Return the start of each time range that gave rows to the hot database after that had this high-water mark."""
    statement = "SELECT DISTINCT begin_at FROM tiering.unit_version WHERE dataset = %s AND hot_mark > %s"
    return {begin for (begin,) in fetch(connection, statement, (dataset, mark_number))}


def has_version(connection: Connection, version: Version) -> bool:
    """Return whether the ledger has this version."""
    statement = "SELECT EXISTS (SELECT FROM tiering.unit_version WHERE number = %s AND token = %s)"
    return bool(fetch_value(connection, statement, (version.number, version.token)))


def read_ended_terms(connection: Connection) -> range:
    """Return the terms from the ledger's first one up to, but without, that of its last reconciliation."""
    # A replica may have missed every mark of its first term, so only a new ledger begins with the term of a mark.
    statement = """
        SELECT CASE WHEN EXISTS (SELECT FROM tiering.divergence WHERE token = 'new') THEN coalesce(min(term), 0)
                    ELSE 0 END,
               greatest(0, max(term) FILTER (WHERE is_settlement),
                        (SELECT max((details ->> 'term')::bigint) FROM tiering.audit WHERE action = %s))
        FROM tiering.mark"""
    [(first_term, settled_term)] = fetch(connection, statement, (AGREEMENT_ACTION,))
    return range(first_term, settled_term)


def read_term(connection: Connection) -> int:
    """Return how often the buckets have been claimed. The first term is 1, and each failover starts a new one."""
    return int(fetch_value(connection, f"SELECT {TERM}"))


def next_mark_number(connection: Connection) -> int:
    """Return a number that only the high-water marks made from now on reach."""
    return int(fetch_value(connection, "SELECT coalesce(max(number), 0) + 1 FROM tiering.mark"))


def read_for_bucket(
    connection: Connection, newest_count: int, *, is_everything: bool
) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Read as JSON objects the newest versions, and those that the bucket does not have yet or else all of them."""
    condition = "true" if is_everything else "NOT is_copied"
    statement = f"""SELECT ARRAY(SELECT {AS_JSON} FROM tiering.unit_version ORDER BY number DESC LIMIT %s),
                           ARRAY(SELECT {AS_JSON} FROM tiering.unit_version WHERE {condition} ORDER BY number)"""
    [(newest, uncopied)] = fetch(connection, statement, (newest_count,))
    return newest, uncopied


def mark_copied(connection: Connection, numbers: Collection[int]) -> None:
    """Record that the bucket has these versions."""
    # A version that is locked is being recorded by another run, which has copied it too.
    statement = """UPDATE tiering.unit_version SET is_copied = true WHERE number IN (
                       SELECT number FROM tiering.unit_version WHERE number = ANY(%s) AND NOT is_copied
                       FOR UPDATE SKIP LOCKED)"""
    execute(connection, statement, (list(numbers),))


def prune_versions(connection: Connection) -> None:
    """Delete the versions of each time range that are older than its newest `VERSIONS_KEPT` and than its saved rows."""
    execute(
        connection,
        """DELETE FROM tiering.unit_version WHERE number IN (
               SELECT number FROM (
                   SELECT number, row_number() OVER newest_first AS age,
                          bool_or(move_id > 0 AND move_id IN (SELECT move_id FROM tiering.trash
                                                              WHERE reclaimed_at IS NULL))
                              OVER (PARTITION BY dataset, begin_at ORDER BY number) AS is_needed
                   FROM tiering.unit_version
                   WINDOW newest_first AS (PARTITION BY dataset, begin_at ORDER BY number DESC)) AS aged
               WHERE age > %s AND NOT is_needed)""",
        (VERSIONS_KEPT,),
    )
