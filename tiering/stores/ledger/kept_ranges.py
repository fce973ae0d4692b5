"""Record the time ranges that `tiering untier` has moved back to the application's table, and that must stay there.

A child table follows the ranges of its topmost parent. Its own ranges may date from before it became a child, and would
strand the rows that have left with their parents.

The functions run in the caller's transaction.
"""

from __future__ import annotations

from datetime import datetime

from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.model import Plan
from tiering.policy.spans import overlaps_any
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.version import has_ledger_table
from tiering.stores.postgres.connection import execute, fetch, take_advisory_lock


def kept_ranges(connection: Connection, dataset: str) -> list[tuple[datetime, datetime]]:
    """List the time ranges that `tiering untier` has moved back to the hot tier and excluded from further moves.

    The list is in time order. It is empty if the metadata tables are of an older version that lacks this record.
    """
    if not has_ledger_table(connection, "tiering.kept_hot"):
        return []
    statement = "SELECT lower(one), upper(one) FROM tiering.kept_hot, unnest(ranges) one WHERE dataset = %s ORDER BY 1"
    return fetch(connection, statement, (dataset,))


def list_ranges_kept_by(connection: Connection, dataset: str, actor_prefix: str) -> list[tuple[datetime, datetime]]:
    """List the time ranges that were kept in the hot tier by an actor whose name starts with `actor_prefix`.

    A range is omitted if anyone has since released or kept an overlapping range.
    """
    statement = """
        WITH change AS (SELECT audit_id, action, actor, tstzrange(begin_at, (details ->> 'end')::timestamptz) AS span
                        FROM tiering.audit WHERE dataset = %s AND action IN ('keep-hot', 'resume-tiering'))
        SELECT lower(span), upper(span) FROM change c WHERE action = 'keep-hot' AND starts_with(actor, %s)
           AND NOT EXISTS (SELECT FROM change later WHERE later.audit_id > c.audit_id AND later.span && c.span)"""
    return fetch(connection, statement, (dataset, actor_prefix))


def set_range_kept(connection: Connection, dataset: str, begin: datetime, end: datetime, *, is_kept: bool) -> None:
    """Start or stop keeping a time range in the hot tier. First wait for any run that is recording new moves."""
    take_advisory_lock(connection, Lock.KEPT_RANGES.format(dataset))
    execute(connection, "INSERT INTO tiering.kept_hot VALUES (%s, '{}') ON CONFLICT DO NOTHING", (dataset,))
    change = f"ranges {'+' if is_kept else '-'} tstzmultirange(tstzrange(%s, %s))"
    execute(connection, f"UPDATE tiering.kept_hot SET ranges = {change} WHERE dataset = %s", (begin, end, dataset))


def require_not_kept(connection: Connection, plan: Plan, root: str) -> None:
    """Raise PermanentError if the plan would move a time range that `tiering untier` keeps in the hot tier.

    `root` is the plan's dataset, or its topmost parent. The kept ranges are locked against changes until the
    transaction ends.
    """
    take_advisory_lock(connection, Lock.KEPT_RANGES.format(root), shared=True)
    ranges = kept_ranges(connection, root)
    for move in plan.moves:
        if overlaps_any(move.unit.begin, move.unit.end, ranges):
            cause = "this time range was untiered (moved back into its table) after this run was planned"
            raise errors.PermanentError(
                "move", move.unit.name, cause, "Run the command again, so that it makes a new plan."
            )
