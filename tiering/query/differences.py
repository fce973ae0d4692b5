"""Find reasons why DuckDB's result for a query may differ from PostgreSQL's, so that the user can be warned.

Some differences matter only for certain data, so this module also checks them against the fetched rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from tiering.model import Kind
from tiering.model.time_settings import SqlSettings, TimeSettings
from tiering.query.engine import DatasetScan
from tiering.query.kinds import TableScan
from tiering.query.plan.dialect import DialectDifference
from tiering.query.plan.ordering import Collation, find_order_differences
from tiering.query.plan.syntax import Node
from tiering.query.plan.times import (
    OTHER_ZONE_RULES,
    UNKNOWN_ZONE,
    find_style_differences,
    find_zone_differences,
    may_depend_on_zone,
)
from tiering.query.plan.traits import StatementValues
from tiering.query.stores import catalog, zones
from tiering.query.views import DatasetView
from tiering.stores.opening import Stores
from tiering.stores.postgres.time_settings import use_times

COMPARED_TEXTS_MAX = 10_000
"""The maximum number of distinct strings sent to PostgreSQL to test whether it sorts them as DuckDB does.

With more strings, the query warns about the sort order without testing.
"""


def find_time_differences(
    stores: Stores, select: Node, scans: Sequence[DatasetScan], settings: SqlSettings, time_zone: str
) -> list[DialectDifference]:
    """List the ways in which time zone or date style could make DuckDB's result differ from PostgreSQL's.

    `time_zone` is the zone in which DuckDB runs the statement.
    """
    values = StatementValues(select, [column for scan in scans for column in scan.visible_columns])
    differences = list(find_style_differences(select, values, settings.database))
    differences += find_zone_differences(select, values, time_zone)
    has_unknown_zone = time_zone == "UTC" and not settings.used.is_utc
    if (has_unknown_zone or settings.has_other_zone) and may_depend_on_zone(select, values):
        if has_unknown_zone:
            differences.append(DialectDifference(UNKNOWN_ZONE.format(settings.used.time_zone)))
        else:
            differences.append(DialectDifference(settings.warning, is_in_both_engines=True))
    if time_zone != "UTC" and may_depend_on_zone(select, values) and not _has_same_offsets(stores, settings.used):
        differences.append(DialectDifference(OTHER_ZONE_RULES.format(time_zone)))
    return differences


def _has_same_offsets(stores: Stores, times: TimeSettings) -> bool:
    with stores.hot.transaction("compare", "the time zone", read_only=True) as connection, use_times(connection, times):
        return zones.has_same_offsets(connection, times.time_zone, None)


def find_sort_differences(
    stores: Stores, select: Node, scans: Sequence[DatasetScan], text_names: Sequence[str]
) -> list[DialectDifference]:
    """List the places in a SELECT where DuckDB may sort text or NULLs differently from PostgreSQL.

    `text_names` lists the columns whose type is a PostgreSQL domain over text.
    """
    table_scans = [scan for scan in scans if isinstance(scan, TableScan)]
    if scans and not table_scans:
        return []  # PostgreSQL has no answer for documents that could differ
    collations: dict[str, list[Collation]] = defaultdict(list)
    used_names = {
        scan.dataset: [c.name for c in scan.visible_columns if c.kind is Kind.TEXT or c.name in text_names]
        for scan in table_scans
    }
    for name, collation in catalog.read_collations(stores.hot, used_names):
        collations[name].append(collation)
    values = StatementValues(select, [column for scan in scans for column in scan.visible_columns], text_names)
    return list(find_order_differences(select, values, dict(collations)))


def affects_data(stores: Stores, difference: DialectDifference, views: Sequence[DatasetView]) -> bool:
    """Return whether a difference between DuckDB and PostgreSQL could matter for the fetched rows."""
    if difference.characters:
        return any(view.has_text(difference.characters, difference.columns) for view in views)
    if difference.needs_null:
        return any(_has_null(stores, view, difference.columns) for view in views)
    if difference.collation:
        texts = set(difference.constants)
        for view in views:
            texts.update(view.list_texts(difference.columns, COMPARED_TEXTS_MAX + 1))
        return len(texts) > COMPARED_TEXTS_MAX or not catalog.sorts_by_code_point(
            stores.hot, difference.collation, texts
        )
    return True


def _has_null(stores: Stores, view: DatasetView, names: frozenset[str]) -> bool:
    scan = view.scan
    # A search for the newest rows has not fetched those without a time. They never leave the hot table.
    may_have_missed_rows = bool(scan.newest) and scan.dataset.time_column in names and isinstance(scan, TableScan)
    return view.has_null(names) or (may_have_missed_rows and catalog.has_rows_without_time(stores.hot, scan.dataset))
