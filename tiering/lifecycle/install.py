"""Create the tables, partitions, views and indexes that Tiering needs for each dataset.

Installing is safe to repeat. Every flow run starts with it, so a new dataset, column or month needs no manual step.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime

from psycopg2.extensions import connection as Connection

import tiering.sql
from tiering import errors
from tiering.lifecycle.definitions.check import DefinitionCheck, require_definition, require_free_names
from tiering.lifecycle.definitions.pin import apply_edits, apply_table_edits, pin_definition
from tiering.lifecycle.documents import times
from tiering.lifecycle.documents.indexes import install_indexes
from tiering.lifecycle.documents.ownership import mark_collections, require_tierable_collection
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.planning.hot_survey import count_late_rows, read_grid
from tiering.lifecycle.schema.columns import (
    ColumnLayout,
    read_layout,
    record_layout,
    wanted_columns,
    wanted_compressed_columns,
)
from tiering.lifecycle.schema.creation import create_hot_tables
from tiering.lifecycle.schema.dropped_tables import describe_drop, find_dropped_relative, is_dropped
from tiering.lifecycle.schema.guards import guard_column_types, guard_constraints, guard_truncation, has_moved_rows
from tiering.lifecycle.schema.hot_table import missing_tables_remedy, require_tierable
from tiering.lifecycle.schema.live_view import close_views, create_view, release_tables
from tiering.lifecycle.schema.table_layout import (
    read_table_layout,
    require_admissible,
    require_deletable,
    table_layout_of,
)
from tiering.lifecycle.schema.value_changes import read_change_state, record_changes, record_lost_columns
from tiering.model import Column, Dataset, Form, Tier, Unit
from tiering.model.kinds import select_by_kind
from tiering.model.migration import MigrationState
from tiering.model.text import plural
from tiering.policy.spans import overlaps_any, unit_bounds
from tiering.stores.advisory_locks import Lock
from tiering.stores.bson.columns import document_columns
from tiering.stores.ledger.columns import (
    WantedColumn,
    are_columns_synced,
    find_type_changes,
    sync_columns,
    sync_defaults,
)
from tiering.stores.ledger.records import OPEN_STATES
from tiering.stores.ledger.schema import install_ledger
from tiering.stores.ledger.survey import count_overlapping_units
from tiering.stores.opening import Stores
from tiering.stores.postgres import enum_columns, footprint, late_guard, partitions, type_guard
from tiering.stores.postgres.connection import (
    LOCK_TIMEOUT_MS,
    Postgres,
    execute,
    fetch,
    fetch_one,
    take_advisory_lock,
)
from tiering.stores.postgres.hypertables.chunks import list_chunks
from tiering.stores.postgres.late_rows import extract_late_rows, has_late_rows
from tiering.stores.postgres.locks import lock_exclusively
from tiering.stores.postgres.ownership import create_schemas, find_reserved_names
from tiering.stores.postgres.rows.sealed import create_companions
from tiering.upgrade.steps import run_upgrade_steps

log = logging.getLogger(__name__)

UNITS_AHEAD = 2
"""How many future partitions are created in advance, so that a delayed run does not send rows to the default
partition.
"""

_IS_INSTALLED = "SELECT FROM pg_tables WHERE schemaname = 'tiering' AND tablename IN ('unit', 'journal')"


def install_schemas(stores: Stores, *, repair: bool = False, allowed_publications: Sequence[str] = ()) -> None:
    """Create or upgrade Tiering's schemas, metadata tables and write-blocking trigger. This is safe to repeat or run
    concurrently.

    With `repair`, also recreate any metadata tables and triggers that were dropped.

    Raises:
        LedgerVersionMismatch: The metadata tables are newer than this program.
        NotOwner: The database is a copy, or a bucket or MongoDB belongs to another installation. Nothing was created.
        SchemaMismatch: A first installation would add its tables to a publication, or needs a name that is taken.
            Nothing was created.
        SettingsError: The hot and warm URLs differ but point to the same database.
    """
    _require_two_databases(stores)
    stores.ownership.require("install")
    _prepare_new_databases(stores, allowed_publications)
    install_ledger(stores.warm, repair=repair)
    # A first installation can record its claim only now that the ledger exists.
    if not stores.ownership.installation_id():
        stores.ownership.require("install")
    if not stores.is_one_database:
        with stores.hot.transaction("install", stores.hot.name) as connection:
            take_advisory_lock(connection, Lock.INSTALL)
            execute(connection, tiering.sql.read("schemas"))
    marks.detect_used_lake(stores)
    run_upgrade_steps(stores, repeats=repair or stores.is_reconciling)


def list_databases(stores: Stores) -> list[Postgres]:
    """List the hot and warm PostgreSQL databases, or a single database if both tiers share it."""
    return [stores.warm] if stores.is_one_database else [stores.hot, stores.warm]


def _prepare_new_databases(stores: Stores, allowed_publications: Sequence[str]) -> None:
    """Check and prepare each database in which Tiering is being installed for the first time.

    Refuse if a reserved name is taken, or if a publication would include Tiering's tables. Otherwise create the
    schemas, and keep the metadata schema off the search path.
    """
    new_databases = []
    for database in list_databases(stores):
        with database.transaction("install", database.name) as connection:
            if fetch(connection, _IS_INSTALLED):
                continue
            take_advisory_lock(connection, Lock.INSTALL)
            publications = footprint.publications_of_our_tables(connection)
            # A concurrent installation may have created these names while this one waited for the lock.
            reserved_names = [] if fetch(connection, _IS_INSTALLED) else find_reserved_names(connection)
        if reserved_names:
            cause = (
                "these objects use names or schemas that Tiering reserves, and Tiering did not create them: "
                f"{', '.join(reserved_names)}"
            )
            raise errors.SchemaMismatch(
                "install", database.name, cause, "Move those objects to another schema, and run the command again."
            )
        for name in publications:
            if name in allowed_publications:
                continue
            cause = (
                f"the publication {name} would include Tiering's tables, which stops replication to any subscriber "
                "that lacks those tables"
            )
            option = f"--allow-publication {shlex.quote(name)}"
            hint = f"If the consumers of the publication ignore unknown tables, run `tiering install {option}`."
            raise errors.SchemaMismatch("install", database.name, cause, f"{footprint.PUBLICATION_REMEDY} {hint}")
        new_databases.append(database)

    # Nothing is created until every database has passed its checks.
    for database in new_databases:
        with database.transaction("install", database.name) as connection:
            is_changed = footprint.keep_ledger_off_search_path(connection)
            create_schemas(connection)
        # The pooled connections still have the old search path.
        if is_changed:
            stores.hot.close()
            stores.warm.close()


def install_tables(stores: Stores, allowed_publications: Sequence[str] = ()) -> None:
    """Create Tiering's schemas, and create each missing hot table for which the policy file names a SQL script."""
    install_schemas(stores, repair=True, allowed_publications=allowed_publications)
    for dataset in stores.policies.datasets:
        # This must precede the scripts, which would create an empty table in place of the recorded one.
        if dataset.form is Form.TABLE:
            require_definition(stores, dataset)
    create_hot_tables(stores)


def _require_two_databases(stores: Stores) -> None:
    """Raise SettingsError if the hot and warm URLs differ but reach the same database.

    Otherwise a move would copy rows onto themselves, and then remove the only copy.
    """
    if not stores.is_one_database and _database_identity(stores.hot) == _database_identity(stores.warm):
        raise errors.SettingsError(
            "install",
            "TIERING_HOT_PG_URL",
            "this setting points to the same database as TIERING_WARM_PG_URL, but is spelled differently",
            "Set both variables to exactly the same value.",
        )


def _database_identity(database: Postgres) -> tuple[object, ...]:
    """Identify a database independently of the URL that reaches it.

    The system identifier is not enough, because a promoted physical copy shares it. The server's start time alone would
    be enough, but some servers, such as PGlite, do not report it.
    """
    with database.transaction("install", database.name) as connection:
        [(*identity, is_permitted)] = fetch(
            connection,
            """SELECT current_database(), pg_postmaster_start_time(),
                      has_function_privilege('pg_control_system()', 'EXECUTE')""",
        )
        if is_permitted:
            identity += fetch_one(connection, "SELECT system_identifier FROM pg_control_system()") or ()
        return tuple(identity)


def install_dataset(stores: Stores, dataset: Dataset) -> tuple[Column, ...]:
    """Create or update the tables, views and indexes that Tiering needs for a dataset, and return the dataset's
    columns.

    Raises:
        NotFound: The hot table does not exist.
        SchemaMismatch: The hot table or collection is unsuitable, or a column has changed its type.
        PolicyError: Rows were moved with different key or time settings, or a name that Tiering needs is taken.
    """
    install = select_by_kind(dataset, table=_install_table, documents=_install_collections, files=_install_files)
    return install(stores, dataset, require_definition(stores, dataset))


def _install_table(stores: Stores, dataset: Dataset, check: DefinitionCheck) -> tuple[Column, ...]:
    require_free_names(stores, dataset)
    require_admissible(stores, dataset)
    if check.edits:
        apply_table_edits(stores, dataset, check)
    layout = _record_layout(stores, dataset)
    if dropped := find_dropped_relative(stores, dataset):
        if dropped.name == dataset.name:
            log.warning("%s. %s", *describe_drop(dropped))
        if not layout.is_dropped:  # it may have been restored before its relative
            record_lost_columns(stores, dataset)
        follow_columns(stores, dataset, layout)
        return layout.live

    require_tierable(stores, dataset, layout.live)
    table_layout = read_table_layout(stores, dataset)
    table_layout.prepare_table(stores)
    layout, evidence = record_changes(stores, dataset)
    guard_truncation(stores, dataset)
    follow_columns(stores, dataset, layout, evidence.state)
    if not evidence.state.is_replaced:  # the triggers would complete a new row with the former table's values
        guard_constraints(stores, dataset, layout.live)
        table_layout.install_late_guard(stores, layout.live)
    pin_definition(stores, dataset, check)
    return layout.live


def _install_collections(stores: Stores, dataset: Dataset, check: DefinitionCheck) -> tuple[Column, ...]:
    from tiering.lifecycle.documents.moved_writes import try_update_validator  # imports MongoDB's driver

    ownership = require_tierable_collection(stores, dataset)
    if check.edits:
        apply_edits(stores, dataset, check, column_types={})
    times.forget_formats(stores, dataset)
    mark_collections(stores, dataset, ownership)
    install_indexes(stores, dataset)
    try_update_validator(stores, dataset)
    identity = stores.hot_documents.collection_uuid(dataset.hot_collection)  # the collection may be new
    pin_definition(stores, dataset, replace(check, present=replace(check.present, source_identity=identity)))
    return document_columns(dataset)


def _install_files(stores: Stores, dataset: Dataset, check: DefinitionCheck) -> tuple[Column, ...]:
    if check.edits:
        apply_edits(stores, dataset, check, column_types={})
    pin_definition(stores, dataset, check)
    return ()


def follow_columns(stores: Stores, dataset: Dataset, layout: ColumnLayout, state: MigrationState | None = None) -> None:
    """Create Tiering's own tables and views for a dataset, or update their columns to match `layout`.

    Pass `state` if you have just recorded it.
    """
    parent = partitions.hot_parent(dataset)
    if layout.is_dropped:
        record_lost_columns(stores, dataset)
    state = state or read_change_state(stores, dataset)
    # The readers of a new table must not get the former one's rows.
    has_views = not layout.is_dropped and not state.is_replaced
    is_discarded = layout.is_dropped and not has_moved_rows(stores, dataset)

    def update_views_and_guard(connection: Connection, *, in_warm: bool) -> None:
        if is_discarded:
            type_guard.guard_types(connection, dataset.name, tables=())
        else:
            guard_column_types(connection, dataset, state)
        if has_views:
            create_view(stores, connection, dataset, layout, in_warm=in_warm)
        else:
            close_views(connection, dataset)

    with stores.hot.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        take_advisory_lock(connection, Lock.INSTALL)
        _require_no_migration(connection, dataset)
        if layout.is_dropped:
            hot_companions = create_companions(connection, dataset, layout.stored)
        else:
            hot_companions = table_layout_of(connection, dataset).create_companions(connection, layout.stored)
        _update_companions(connection, dataset, [(table, wanted_columns(layout.stored)) for table in hot_companions])
        if not stores.is_one_database:
            update_views_and_guard(connection, in_warm=False)

    stage_tables = _list_stage_tables(stores, dataset)
    with stores.warm.transaction("install", dataset.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        take_advisory_lock(connection, Lock.INSTALL)
        _require_no_migration(connection, dataset)
        is_new = not partitions.relation_exists(connection, partitions.warm_parent(dataset.name))
        stores.warm_tables.install(connection, dataset, layout.stored)
        compressed_types = stores.warm_tables.compressed_types(dataset, layout.stored)
        companions = [(partitions.warm_parent(dataset.name), wanted_columns(layout.stored))]
        companions += [(table, wanted_columns(layout.stored)) for kind, table in stage_tables if kind != "packed"]
        if compressed_types:
            types = wanted_compressed_columns(layout.stored, compressed_types)
            companions += [(partitions.compressed_parent(dataset.name), types)]
            companions += [(table, types) for kind, table in stage_tables if kind == "packed"]
        existing_tables = partitions.existing_relations(connection, [table for table, _ in companions])
        companions = [(table, wanted) for table, wanted in companions if table in existing_tables]
        _update_companions(connection, dataset, companions)
        sync_defaults(connection, partitions.warm_parent(dataset.name), wanted_columns(layout.stored))
        if is_new and stores.is_one_database:
            for table in (partitions.warm_parent(dataset.name), partitions.compressed_parent(dataset.name)):
                partitions.copy_collations(connection, table, parent)
        update_views_and_guard(connection, in_warm=True)


def _require_no_migration(connection: Connection, dataset: Dataset) -> None:
    if enum_columns.is_migrating(connection):
        raise errors.PermanentError(
            "follow columns of",
            dataset.name,
            "a migration has begun (`tiering enum-migration begin`) and has not been ended yet",
            enum_columns.END_HINT,
        )


def _record_layout(stores: Stores, dataset: Dataset) -> ColumnLayout:
    try:
        return record_layout(stores, dataset)
    except errors.NotFound as exc:
        with stores.hot.transaction("inspect", dataset.name, read_only=True) as connection:
            if partitions.relation_exists(connection, partitions.hot_parent(dataset)):
                raise
            raise errors.NotFound(
                exc.operation, exc.subject, exc.cause, missing_tables_remedy(connection, [dataset])
            ) from None


def evolve_lake_table(stores: Stores, dataset: Dataset) -> None:
    """Update a dataset's Iceberg schema to the table's current columns now, instead of when the next file is
    written.
    """
    if dataset.form is not Form.TABLE:
        return
    layout = read_layout(stores, dataset)
    if layout.problems or all(r.tier is not Tier.COLD for r in stores.ledger.units(dataset.name, fingerprints=False)):
        return
    try:
        stores.lake.evolve(dataset.name, layout.stored)
    except errors.TieringError as exc:  # nothing else in an installation needs the lake
        log.warning("The Iceberg schema of %s was not updated: %s", dataset.name, exc.cause)


def _list_stage_tables(stores: Stores, dataset: Dataset) -> list[tuple[str, str]]:
    """List the staging tables of unfinished moves. They will become partitions, so schema changes must apply to them
    too.
    """
    moves = stores.ledger.moves(dataset.name, OPEN_STATES)
    return [(kind, partitions.stage_table(move.unit, kind)) for move in moves for kind in ("rows", "late", "packed")]


def prepare_units(stores: Stores, dataset: Dataset, now: datetime) -> list[Unit]:
    """Create the hot table's missing partitions for current, upcoming and already inserted rows.

    Rows that arrived before their partition existed are moved into it from the default partition. Return the time
    ranges for which that happened. Rows whose time range has already left the hot tier stay in the default partition
    until they are merged.
    """
    if dataset.form is not Form.TABLE or dataset.table or is_dropped(stores, dataset):
        return []
    grid = read_grid(stores, dataset)
    with stores.hot.transaction("survey", dataset.name) as connection:
        late_counts = count_late_rows(connection, dataset, grid)
    needed_ranges = set()
    begin, end = unit_bounds(now, dataset.unit)
    for _ in range(UNITS_AHEAD + 1):
        needed_ranges.add((begin, end))
        begin, end = unit_bounds(end, dataset.unit)
    horizon = begin
    needed_ranges |= {(unit.begin, unit.end) for unit, _ in late_counts if unit.begin < horizon}
    free_ranges = [bounds for bounds in sorted(needed_ranges) if not overlaps_any(*bounds, grid.taken)]
    new_units = [Unit(dataset.name, begin, end) for begin, end in free_ranges]
    late_begins = {unit.begin for unit, _ in late_counts}
    filled_units = [unit for unit in new_units if unit.begin in late_begins]
    if filled_units:
        require_deletable(stores, dataset)
    for unit in new_units:
        _create_hot_partition(stores, dataset, unit)
    return filled_units


def create_units(
    stores: Stores,
    dataset: Dataset,
    ranges: Sequence[tuple[datetime, datetime]],
    progress: Callable[[str], None] = log.debug,
) -> None:
    """Create the missing hot partitions for the given bounds, ahead of a bulk load."""
    if dataset.table:
        return
    taken_ranges = read_grid(stores, dataset).taken
    missing_ranges = [(begin, end) for begin, end in ranges if not overlaps_any(begin, end, taken_ranges)]
    for number, (begin, end) in enumerate(missing_ranges, 1):
        progress(f"partition {number:,} of {len(missing_ranges):,}")
        _create_hot_partition(stores, dataset, Unit(dataset.name, begin, end))


def _create_hot_partition(stores: Stores, dataset: Dataset, unit: Unit) -> None:
    table = partitions.hot_partition(unit)
    parent = partitions.hot_parent(dataset)
    with stores.hot.transaction("create", str(unit), lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        lock_exclusively(connection, parent, partitions.late_partition(connection, dataset))
        # Table first, ledger second: if another scheduler has created and moved this unit since the survey, its name
        # is free again but the ledger lists it. Recreating it would make its rows appear twice.
        if partitions.relation_exists(connection, table):
            return
        with stores.warm.transaction("create", str(unit)) as ledger:
            if count_overlapping_units(ledger, unit):
                return
        late_guard.remove_unit(connection, unit)
        if has_late_rows(connection, unit, dataset):
            partitions.create_like(connection, table, parent, unit, dataset)
            extract_late_rows(connection, table, unit, dataset)
            partitions.attach(connection, parent, table, unit, dataset)
        else:
            partitions.create_partition(connection, table, parent, unit, dataset)


def _update_companions(
    connection: Connection, dataset: Dataset, companions: Sequence[tuple[str, Sequence[WantedColumn]]]
) -> None:
    """Apply the hot table's column changes to Tiering's own tables. A type can be widened only if no view uses it."""
    outdated = [(table, columns) for table, columns in companions if not are_columns_synced(connection, table, columns)]
    retyped = {table: find_type_changes(connection, table, columns) for table, columns in outdated}
    if warm_columns := retyped.get(partitions.warm_parent(dataset.name)):
        _require_no_columnstore(connection, dataset, warm_columns)
    if any(retyped.values()):
        release_tables(connection, dataset)
    for table, columns in outdated:
        sync_columns(connection, table, columns)


def _require_no_columnstore(connection: Connection, dataset: Dataset, retyped: Sequence[WantedColumn]) -> None:
    """Raise SchemaMismatch if the warm tier has compressed chunks, in which TimescaleDB cannot change a type."""
    warm_chunks = list_chunks(connection, dataset, partitions.warm_parent(dataset.name))
    if chunks := [chunk for chunk in warm_chunks if chunk.is_compressed]:
        changes = ", ".join(f"{column.name} to {column.pg_type}" for column in retyped)
        cause = f"TimescaleDB cannot change {changes} in {plural(len(chunks), 'compressed chunk')} of the warm tier"
        untier = f"tiering untier {dataset.root.name} --from {chunks[0].begin:%FT%RZ} --to {chunks[-1].end:%FT%RZ}"
        hint = (
            f"To bring those rows back into your table, run `{untier}`. That needs disk space for their "
            "uncompressed size. Afterwards, repeat that untier command with `--resume-tiering`."
        )
        raise errors.SchemaMismatch("follow columns of", dataset.name, cause, hint)
