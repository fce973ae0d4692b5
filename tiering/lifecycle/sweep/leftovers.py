"""Remove unused staging tables, empty partitions, old read logs and expired sessions, as part of the cleanup job."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Iterator
from datetime import datetime

from tiering.errors import CorruptCopy, PermanentError, TransientError
from tiering.lifecycle.stores import stage_tables
from tiering.lifecycle.sweep.run import SweepResult
from tiering.model import Dataset, Unit
from tiering.model.table_time import time_of
from tiering.policy.spans import merge_ranges, overlaps_any, subtract_span
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.opening import Stores
from tiering.stores.postgres import owner_partitions, partitions
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS, Postgres, fetch
from tiering.stores.postgres.empty_partitions import drop_empty, list_empty, mark_empty
from tiering.stores.postgres.hypertables.compressed_writes import skip_invalidation
from tiering.stores.redis import reads, sessions

log = logging.getLogger(__name__)

STAGE_KINDS = ("rows", "late", "packed", "copy", "seen")

PARTITIONS_AT_ONCE = 50
"""Empty hot partitions dropped per transaction. This bounds how long readers and writers of the table can wait."""


def unused_stage_tables(stores: Stores) -> Iterator[tuple[Postgres, str, int]]:
    """Yield the database, name and size of each staging table that no unfinished move or other running operation
    uses.
    """
    for database in {stores.warm, stores.hot}:
        with database.transaction("list", "stage tables") as connection:
            tables = fetch(
                connection,
                """SELECT n.nspname || '.' || c.relname, pg_total_relation_size(c.oid) FROM pg_class c
                   JOIN pg_namespace n ON n.oid = c.relnamespace
                   WHERE n.nspname = 'tiering_stage' AND c.relkind IN ('r', 'p')""",
            )
            held_tables = {name for name, _ in tables if stage_tables.is_held(connection, name)}
        # The moves are read after the tables. A move is open before it creates a stage table, so none is missed. All
        # datasets count, because one that is temporarily removed from the policy file still has its open moves.
        moves = stores.ledger.moves(None, OPEN_STATES)
        in_use = {partitions.stage_table(move.unit, kind) for move in moves for kind in STAGE_KINDS}
        in_use |= held_tables
        yield from ((database, name, size) for name, size in sorted(tables) if name not in in_use)


def sweep_stage_tables(stores: Stores, dry_run: bool) -> list[SweepResult]:
    """Drop the staging tables that crashed runs have left behind, and return a result for each table."""
    results = []
    for database, name, size in unused_stage_tables(stores):
        if not dry_run:
            with database.transaction("sweep", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                # An untier or a rehydration may have reserved the name since the table was listed.
                if stage_tables.is_held(connection, name):
                    continue
                stage_tables.drop_stage_table(connection, name)
        results.append(SweepResult(database.name, name, size, "left by a crashed run"))
    return results


def sweep_empty_partitions(stores: Stores, dataset: Dataset, now: datetime, dry_run: bool) -> list[SweepResult]:
    """Drop the hot table's partitions for past time ranges that are empty now and were already empty a grace period
    ago.

    Aborted loads and days without trading leave them behind. If a row arrives later, the partition is recreated.
    """
    if dataset.table:
        return _sweep_chunks(stores, dataset, dry_run)
    parent = partitions.hot_parent(dataset)
    grace_begins = subtract_span(now, stores.policies.grace)
    with stores.hot.transaction("list empty partitions of", dataset.name, read_only=True) as connection:
        empty_since = list_empty(connection, parent)
        noted_at = {}
        for part in partitions.list_partitions(connection, dataset, parent):
            if not (part.name in empty_since and part.begin and part.end and part.end <= now):
                continue
            # Skip partitions that a user created with another name or length.
            if part.name == partitions.hot_partition(Unit(dataset.name, part.begin, part.end)):
                noted_at[part.name] = empty_since[part.name]

    # The first sweep that finds a partition empty only marks it, because a load may be about to fill it.
    due_names = [name for name, at in noted_at.items() if at and at <= grace_begins]
    if not dry_run:
        new_names = [name for name, at in noted_at.items() if not at]
        pending_names = iter(due_names)
        due_names = []
        if new_names:
            with stores.hot.transaction("mark empty partitions of", dataset.name) as connection:
                mark_empty(connection, new_names, now)
        while names := list(itertools.islice(pending_names, PARTITIONS_AT_ONCE)):
            with stores.hot.transaction("sweep", parent, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
                due_names += drop_empty(connection, parent, names)
    return [SweepResult("hot", name, 0, "empty partition") for name in due_names]


def _sweep_chunks(stores: Stores, dataset: Dataset, dry_run: bool) -> list[SweepResult]:
    """Drop the chunks of the application's TimescaleDB hypertable that are empty because their rows were moved.

    Empty partitions of an application's ordinary partitioned table are not dropped.
    """
    results = []
    with stores.hot.transaction("list chunks of", dataset.table) as connection:
        chunks = owner_partitions.list_chunks(connection, dataset.table)
    moved_ranges = merge_ranges(stores.ledger.unit_bounds(dataset.name)) if chunks else []
    for name, *bounds in chunks:
        begin, end = (time_of(dataset, bound) for bound in bounds)
        if not (begin and end and overlaps_any(begin, end, moved_ranges)):
            continue
        with stores.hot.transaction("sweep", name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
            skip_invalidation(connection)
            size = partitions.size_bytes(connection, name)
            is_empty = not partitions.has_rows(connection, name)
            if is_empty and (dry_run or owner_partitions.drop_empty_chunk(connection, dataset.table, name)):
                results.append(SweepResult("hot", name, size, "empty chunk"))
    return results


def sweep_read_logs(stores: Stores, now: datetime, dry_run: bool) -> list[SweepResult]:
    """Delete the expired S3 objects with query logs and trained models for cache preloading, except for models still in
    use.
    """
    listing = [stat for prefix in (reads.LOG_PREFIX, reads.MODEL_PREFIX) for stat in stores.objects.list(prefix)]
    old_objects = [stat for stat in listing if stat.modified_at < now - reads.LOG_RETENTION]
    if not old_objects:
        return []
    try:
        keys_in_use = reads.model_objects(stores.objects)
    except CorruptCopy as exc:
        # The models in use are unknown until the next training writes a new manifest.
        log.warning("kept all preloading models: %s", exc)
        return []
    old_objects = [stat for stat in old_objects if stat.key not in keys_in_use]
    if not dry_run:
        stores.objects.delete([stat.key for stat in old_objects])
    return [
        SweepResult("reads", stores.location(stat.key), stat.size, "no longer used for preloading")
        for stat in old_objects
    ]


def sweep_sessions(stores: Stores, now: datetime, dry_run: bool) -> list[SweepResult]:
    """Delete the expired user sessions from Redis. A session must have expired by both `now` and the system clock."""
    if stores.heat.url is None:
        return []
    try:
        count = sessions.remove_expired(stores.heat, min(now.timestamp(), time.time()), dry_run=dry_run)
    except (TransientError, PermanentError) as exc:  # an unavailable cache must not fail the sweep
        log.warning("expired sessions are kept until the next sweep: %s", exc)
        return []
    return [SweepResult("redis", f"{sessions.KEYS} ({count:,})", 0, "sessions expired")] if count else []
