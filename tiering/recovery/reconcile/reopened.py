"""Recover reopened rows that were lost when the application's database was restored.

A run removes the moved version of a row that was inserted again and waits for `move_when` (lifecycle/reopen/). If the
hot database is then restored to a time before that insert, the row is in no tier. `tiering reconcile` therefore inserts
the removed versions into the hot tier, from where the next run moves them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from psycopg2 import sql
from psycopg2.extensions import connection as Connection

from tiering import errors
from tiering.lifecycle.schema import initial_defaults, read_layout
from tiering.lifecycle.tables import open_stored_unit
from tiering.model import Tier
from tiering.model.text import plural
from tiering.model.versions import Cause
from tiering.recovery.plan.range_facts import RangePlan
from tiering.recovery.reconcile.run import LOCK_WAIT_MS, ReconcileRun
from tiering.stores.ledger.records import TrashRecord, TrashStore
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import identifier
from tiering.stores.postgres.copy import stream_table
from tiering.stores.postgres.late_rows import return_rows
from tiering.stores.postgres.matching import read_row_filter
from tiering.stores.postgres.rows.children import columns_equal
from tiering.stores.postgres.temp_tables import create_empty_temp_table, create_temp_table

_REMOVED = "pg_temp.removed_versions"
_MISSING = "pg_temp.missing_versions"
_STORED = "pg_temp.stored_keys"


def restore_removed_versions(run: ReconcileRun, plan: RangePlan, insert_missing: Callable[[TrashRecord], bool]) -> None:
    """Return the removed versions of the rows whose reopening the hot database has lost, or report their loss.

    `insert_missing` copies the rows of a trash item to the hot tier, unless a tier has their key. It returns False if
    the item is not a set of removed versions, or no longer exists.
    """
    # The latest removal comes first, so a row that was reopened twice gets the newer of its removed versions.
    for version in plan.repeats:
        if version.cause is not Cause.REOPEN:
            continue
        move = run.stores.ledger.read_move(version.move_id)
        items = [item for item in run.stores.ledger.trash(run.dataset.name) if item.move_id == move.move_id]
        count = move.reopen.reopened_count
        text = f"returned the moved versions of {plural(count, 'reopened row')} to the hot tier, unless a tier has them"
        if items and (run.dry_run or any(map(insert_missing, items))):
            run.report_repair(move.unit, text)
        elif move.details.superseded:  # a cancelled removal has removed nothing
            cause = (
                "these rows may have been reopened after the time to which the hot store was restored, and the cleanup "
                "has deleted their moved versions"
            )
            run.report_loss(move.unit, count, cause, is_final=True)


def insert_missing_rows(run: ReconcileRun, item: TrashRecord) -> bool:
    """Copy the removed versions of a table's reopened rows to the hot tier, unless a tier has their key."""
    if item.store != TrashStore.WARM or not item.location.endswith("_late"):
        return False
    live_columns = read_layout(run.stores, run.dataset).live
    with (
        run.stores.warm.transaction("reconcile", item.location, read_only=True) as warm,
        run.stores.hot.transaction("reconcile", item.location, lock_timeout_ms=LOCK_WAIT_MS) as hot,
    ):
        if not partitions.relation_exists(warm, item.location):
            return False
        names = {name for name, _, _ in partitions.described_columns(warm, item.location)}
        sources = {column.name: column.name for column in live_columns if column.name in names}
        columns = tuple(column for column in live_columns if column.name in names)
        create_empty_temp_table(hot, _REMOVED, partitions.sealed_parent(run.dataset.name), list(sources))
        create_empty_temp_table(hot, _STORED, _REMOVED, run.dataset.key)
        stream_table(warm, identifier(item.location), hot, identifier(_REMOVED), columns)
        # A row that has been moved again has a newer version there. If that is unreadable, the older one must do.
        with suppress(errors.NotFound, errors.CorruptCopy, errors.InDeepArchive):
            _load_moved_keys(run, hot, item)
        missing_rows = sql.SQL("SELECT * FROM {} r WHERE NOT EXISTS (SELECT FROM {} s WHERE {})").format(
            identifier(_REMOVED), identifier(_STORED), columns_equal("r", run.dataset.key, "s")
        )
        create_temp_table(hot, _MISSING, missing_rows)
        return_rows(hot, _MISSING, run.dataset, sources, initial_defaults(live_columns))
    return True


def _load_moved_keys(run: ReconcileRun, hot: Connection, item: TrashRecord) -> None:
    record = run.stores.ledger.unit(run.dataset.name, item.begin)
    if record and record.tier is not Tier.EXPIRED:
        key = tuple(column for column in run.stored_columns() if column.name in run.dataset.key)
        with open_stored_unit(run.stores, run.dataset, record, key) as copy:
            copy.load_part(hot, _STORED, read_row_filter(hot, _REMOVED, key))
