"""Add the keys of rows to the index of moved keys as they leave the application's table, and merge its runs."""

from __future__ import annotations

from dataclasses import replace

from psycopg2.extensions import connection as Connection

from tiering.model import Dataset, Unit
from tiering.model.moved_keys import KeyRun, plan_merges
from tiering.stores.advisory_locks import Lock
from tiering.stores.ledger.versions import read_key_versions
from tiering.stores.opening import Stores
from tiering.stores.postgres import late_guard, partitions
from tiering.stores.postgres.connection import execute, fetch_value, identifier
from tiering.stores.postgres.moved_keys import index
from tiering.stores.postgres.moved_keys.index import KeyRecorder
from tiering.stores.postgres.moved_keys.triggers import gate_name
from tiering.stores.postgres.pieces import split_relation

DEAD_SHARE_MAX = 0.25
"""The share of dropped keys above which all runs of a guard are rewritten."""


def read_recorder(stores: Stores, hot: Connection, dataset: Dataset, unit: Unit) -> KeyRecorder | None:
    """Prepare to record the keys of a time range's rows. Return None if the dataset has no guards."""
    if not (dataset.guard_constraints and index.has_guards(hot, dataset.name)):
        return None
    if stores.is_one_database:
        versions = read_key_versions(hot, dataset.name, [unit.begin])
    else:
        with stores.warm.transaction("read versions of", dataset.name, read_only=True) as ledger:
            versions = read_key_versions(ledger, dataset.name, [unit.begin])
    if partitions.has_unit_partitions(hot, dataset):
        late_guard.change_moved_ranges(hot, gate_name(dataset), "+", [(unit.begin, unit.end)])
    return index.read_recorder(hot, dataset, replace(unit, dataset=dataset.name), versions.get(unit.begin, ""))


def prepare_recorder(stores: Stores, dataset: Dataset, unit: Unit) -> KeyRecorder | None:
    """Call `read_recorder` in a transaction of its own, before the application's table is locked."""
    with stores.hot.transaction("read the keys of", dataset.name) as connection:
        return read_recorder(stores, connection, dataset, unit)


def index_sealed_table(stores: Stores, recorder: KeyRecorder | None, table: str) -> None:
    """Add the keys of a sealed table that `KeyRecorder.record_pending` has announced. This is safe to repeat."""
    if recorder is None:
        return
    with stores.hot.transaction("index the keys of", table, read_only=True) as connection:
        key_sets = index.read_sets(connection, recorder.unit.dataset)
    for key_set in key_sets:
        if not key_set.is_pending or key_set.begin != recorder.unit.begin:
            continue
        split = split_relation(stores.hot, identifier(table), table)
        row_count = 0
        for piece in split.pieces:
            with stores.hot.transaction("index the keys of", table) as connection:
                split.prefer_range_scan(connection)
                row_count += recorder.add(connection, key_set.id, piece.relation)
        with stores.hot.transaction("index the keys of", table) as connection:
            index.finish_pending(connection, key_set.id, row_count)


def merge_keys(stores: Stores, dataset: str, *, purges: bool = False) -> None:
    """Merge the runs of a guarded dataset's keys where that is due, unless another process is doing so.

    With `purges`, wait for that process, and remove every key of a dropped set.
    """
    with stores.hot.transaction("merge the keys of", dataset, read_only=True) as connection:
        if not _plan_merges(connection, dataset, purges):
            return
    with stores.hot.session("merge the keys of", dataset) as session:
        key = (Lock.MOVED_KEYS.format(dataset),)
        if purges:
            execute(session, "SELECT pg_advisory_lock(hashtextextended(%s, 0))", key)
        elif not fetch_value(session, "SELECT pg_try_advisory_lock(hashtextextended(%s, 0))", key):
            return
        for merge in _plan_merges(session, dataset, purges):
            index.merge_runs(session, *merge)


def _plan_merges(connection: Connection, dataset: str, purges: bool) -> list[tuple[int, list[KeyRun], int]]:
    merges = []
    for guard, dead_count, runs in index.read_runs(connection, dataset):
        if dead_count > (0 if purges else DEAD_SHARE_MAX * sum(run.key_count for run in runs)):
            merges.append((guard, runs, dead_count))
        else:
            merges += [(guard, group, 0) for group in plan_merges(runs)]
    return merges
