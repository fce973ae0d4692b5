"""Check for `tiering doctor` what SQL clients and Iceberg readers see when they read a tiered table.

The checks change nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from tiering.lifecycle import list_databases
from tiering.lifecycle.maintenance import files_without_defaults
from tiering.lifecycle.planning import list_remaining_units
from tiering.lifecycle.schema import (
    DROPPED_TABLE_GUIDE,
    POLICY_REMEDY,
    UNKNOWN_REMEDY,
    ColumnLayout,
    describe_changes,
    describe_drop,
    describe_omitted_rows,
    describe_unfinished,
    describe_unknown_default,
    find_dropped_relative,
    find_dropped_source,
    find_refused_policies,
    inspect_table,
    is_view_current,
    list_return_obstacles,
    read_change_state,
    read_layout,
)
from tiering.model import ColdRows, Dataset, Kind, Tier
from tiering.model.table_time import time_axis
from tiering.model.text import plural
from tiering.monitor.cold_rows import check_cold_rows
from tiering.monitor.plan.doctor import DoctorRemark, DoctorVerdict, summarize_faults
from tiering.stores.ledger.installation import is_ledger_installed
from tiering.stores.opening import Stores
from tiering.stores.postgres import enum_columns, footprint, partitions
from tiering.stores.postgres.row_security import direct_readers, read_row_security

NAMED_MAX = 3


def check_readers(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    """Check an installed dataset's `live.<dataset>` view, row-level security, migrations and added columns."""
    name = dataset.name
    view = f"live.{dataset.name}"
    with stores.hot.transaction("inspect", name, read_only=True) as connection:
        if not partitions.relation_exists(connection, partitions.sealed_parent(name)):
            return
        security = read_row_security(connection, dataset)
        refused_policies = find_refused_policies(stores, connection, dataset, security)
    with stores.warm.transaction("inspect", name, read_only=True) as connection:
        has_warm_table = partitions.relation_exists(connection, partitions.warm_parent(name))
        if not has_warm_table or not is_ledger_installed(connection):
            return
    yield from _check_databases(stores, dataset)
    if dropped := find_dropped_relative(stores, dataset):
        yield _describe_dropped_table(stores, dataset, dropped)
        return
    layout = read_layout(stores, dataset)
    units = [r for r in stores.ledger.units(name, fingerprints=False) if r.tier is not Tier.EXPIRED and r.row_count]
    yield from _check_migrations(stores, dataset, layout, has_units=bool(units))
    if read_change_state(stores, dataset).is_replaced:  # its views stay closed, also after `install`
        return
    if not _is_view_current(stores, dataset, layout):
        text = "the view is missing, or older than the table's columns, its row-level security or the policy file"
        is_guarded = security.is_enabled or dataset.cold_rows is not ColdRows.OMIT
        verdict = DoctorVerdict.PROBLEM if is_guarded else DoctorVerdict.LIMIT
        yield DoctorRemark(view, "rows", verdict, text, "Run `tiering install`.")
    else:
        text = f"it {describe_omitted_rows(dataset, is_one_database=stores.is_one_database)}"
        omitted = [record for record in units if record.tier is Tier.COLD or not stores.is_one_database]
        if omitted and dataset.cold_rows is ColdRows.OMIT:
            remedy = (
                "Use `tiering query SQL` for all tiers, or set `cold_rows: read` or `cold_rows: error` on the dataset."
            )
            yield DoctorRemark(view, "rows", DoctorVerdict.LIMIT, text, remedy)
        elif (
            dataset.cold_rows is ColdRows.ERROR and stores.is_one_database and not time_axis(dataset).has_marker_bounds
        ):
            remedy = "Use `tiering query SQL`, or set `cold_rows: read` on the dataset."
            yield DoctorRemark(view, "rows", DoctorVerdict.LIMIT, text, remedy)
        else:
            yield DoctorRemark(view, "rows", DoctorVerdict.OK, text)
        if dataset.cold_rows is ColdRows.READ:
            yield from check_cold_rows(stores, dataset)
    for cause in refused_policies.values():
        verdict = DoctorVerdict.PROBLEM if dataset.cold_rows is ColdRows.READ else DoctorVerdict.LIMIT
        yield DoctorRemark(view, "row security", verdict, f"the view refuses some roles: {cause}", POLICY_REMEDY)
    if security.is_enabled:
        ok_text = "only roles that bypass its policies can read the other tables directly"
        yield from summarize_faults(
            dataset.hot_table, "row security", DoctorVerdict.PROBLEM, _row_security_bypasses(stores, name), ok_text
        )
    for column in layout.live:
        if column.unknown_until and any(record.unit.begin < column.unknown_until for record in units):
            yield DoctorRemark(
                dataset.hot_table,
                "columns",
                DoctorVerdict.LIMIT,
                describe_unknown_default(name, column),
                UNKNOWN_REMEDY,
            )
    if any(record.tier is Tier.COLD for record in units):
        yield from _check_lake_files(stores, dataset, layout)


def _describe_dropped_table(stores: Stores, dataset: Dataset, dropped: Dataset) -> DoctorRemark:
    """Return the `doctor` finding for a dataset whose own table, or a related parent or child table, was dropped."""
    remark = partial(DoctorRemark, dataset.hot_table, "table")
    source = find_dropped_source(stores, dataset)
    if source is None:
        text = f"no row moves while the policy file lists {dropped.name}, whose table was dropped"
        return remark(DoctorVerdict.PROBLEM, text, DROPPED_TABLE_GUIDE)
    if list_remaining_units(stores, dataset):
        return remark(DoctorVerdict.LIMIT, *describe_drop(source))
    if stores.ledger.trash(dataset.name):
        remedy = f"Keep {dataset.name} in the policy file until `tiering sweep` has deleted these copies."
        return remark(
            DoctorVerdict.LIMIT, f"{source.hot_table} was dropped, and only old copies for undo are left", remedy
        )
    remedy = f"Remove {dataset.name} from the policy file."
    return remark(DoctorVerdict.LIMIT, f"{source.hot_table} was dropped, and nothing is left of the moved rows", remedy)


def _check_lake_files(stores: Stores, dataset: Dataset, layout: ColumnLayout) -> Iterator[DoctorRemark]:
    name = dataset.name
    faults = {"external readers see NULL instead of an added column's default": files_without_defaults(stores, dataset)}
    if any(column.kind is Kind.UUID for column in layout.live) and stores.lake.exists(name):
        faults["Spark misses rows when it filters by UUID"] = stores.lake.files_with_uuid_bounds(name)
    for fault, files in faults.items():
        if files:
            text = f"{fault} in {plural(len(files), 'file')}"
            remedy = f"Run `tiering compact --dataset {name}`."
            yield DoctorRemark(f"lake.{name}", "columns", DoctorVerdict.LIMIT, text, remedy)


def _check_databases(stores: Stores, dataset: Dataset) -> Iterator[DoctorRemark]:
    for database in list_databases(stores):
        with database.transaction("inspect", dataset.name, read_only=True) as connection:
            is_migrating = enum_columns.is_migrating(connection)
            publications = footprint.publications_of_our_tables(connection)
        if is_migrating:
            text = f"a migration has begun in {database.name}, so nothing moves"
            yield DoctorRemark(dataset.hot_table, "columns", DoctorVerdict.PROBLEM, text, enum_columns.END_HINT)
        for name in publications:
            text = f"the publication {name} includes Tiering's tables, which stops a subscriber that lacks them"
            yield DoctorRemark(
                dataset.hot_table, "replication", DoctorVerdict.LIMIT, text, footprint.PUBLICATION_REMEDY
            )


def _check_migrations(
    stores: Stores, dataset: Dataset, layout: ColumnLayout, *, has_units: bool
) -> Iterator[DoctorRemark]:
    state = inspect_table(stores, dataset, layout).state
    remark = partial(DoctorRemark, dataset.hot_table, "migrations")
    if not state.conversion.is_finished:
        yield remark(DoctorVerdict.PROBLEM, *describe_unfinished(dataset))
    elif state.changes:
        yield remark(DoctorVerdict.PROBLEM, *describe_changes(dataset, layout, state.changes))
    elif layout.problems:
        yield remark(DoctorVerdict.PROBLEM, "; ".join(layout.problems), f"Run `tiering convert {dataset.name}`.")
    elif has_units:
        for cause, remedy in list_return_obstacles(dataset, layout, state):
            yield remark(DoctorVerdict.LIMIT, cause, remedy)


def _is_view_current(stores: Stores, dataset: Dataset, layout: ColumnLayout) -> bool:
    for in_warm in (True,) if stores.is_one_database else (True, False):
        with (stores.warm if in_warm else stores.hot).transaction(
            "inspect", dataset.name, read_only=True
        ) as connection:
            if not is_view_current(stores, connection, dataset, layout, in_warm=in_warm):
                return False
    return True


def _row_security_bypasses(stores: Stores, dataset: str) -> Iterator[tuple[str, str]]:
    for database in (stores.hot,) if stores.is_one_database else (stores.hot, stores.warm):
        with database.transaction("inspect", dataset, read_only=True) as connection:
            readers = direct_readers(connection, dataset)
        for role, names in readers.items():
            suffix = f" and {len(names) - NAMED_MAX:,} more" if len(names) > NAMED_MAX else ""
            text = f"{role} can read {', '.join(names[:NAMED_MAX])}{suffix}, where the policies do not apply"
            yield text, f"Revoke SELECT on those tables. The role needs it only on hot.{dataset} and live.{dataset}."
