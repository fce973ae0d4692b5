"""Refuse a statement on a collection if DuckDB would not apply the database's time settings or types to it."""

from __future__ import annotations

from collections.abc import Sequence

from tiering.model.time_settings import TimeSettings
from tiering.query.engine import DatasetScan
from tiering.query.kinds import TableScan
from tiering.query.plan.syntax import BadQuery, Node
from tiering.query.plan.times import (
    OTHER_ZONE_RULES,
    UNKNOWN_ZONE,
    InexactTimes,
    TimeDifference,
    find_style_differences,
    find_zone_differences,
    may_depend_on_zone,
)
from tiering.query.plan.traits import StatementValues
from tiering.query.stores import zones
from tiering.query.views import DatasetView
from tiering.stores.opening import Stores
from tiering.stores.postgres.time_settings import use_times


def refuse_text_columns(scans: Sequence[DatasetScan]) -> None:
    """Raise BadQuery if a statement uses a column of a table that DuckDB would compare as text, such as an enum."""
    for scan in scans:
        if isinstance(scan, TableScan) and scan.rewritten_columns:
            cause = (
                f"DuckDB would compare {scan.dataset.name}.{scan.rewritten_columns[0]} as text, unlike PostgreSQL. "
                "Query that table first, and list the values in the condition"
            )
            raise BadQuery("query", "SQL", cause)


def find_time_differences(
    stores: Stores, select: Node, scans: Sequence[DatasetScan], times: TimeSettings, time_zone: str
) -> list[TimeDifference]:
    """List the ways in which time zone or date style could make DuckDB's result differ from PostgreSQL's.

    `time_zone` is the zone in which DuckDB runs the statement.
    """
    values = StatementValues(select, [column for scan in scans for column in scan.visible_columns])
    differences = list(find_style_differences(select, values, times))
    differences += find_zone_differences(select, values, time_zone)
    if time_zone == "UTC" and not times.is_utc and may_depend_on_zone(select, values):
        differences.append(TimeDifference(UNKNOWN_ZONE.format(times.time_zone)))
    if time_zone != "UTC" and may_depend_on_zone(select, values) and not _has_same_offsets(stores, times):
        differences.append(TimeDifference(OTHER_ZONE_RULES.format(time_zone)))
    return differences


def _has_same_offsets(stores: Stores, times: TimeSettings) -> bool:
    with stores.hot.transaction("compare", "the time zone", read_only=True) as connection, use_times(connection, times):
        return zones.has_same_offsets(connection, times.time_zone, None)


def require_exact_times(differences: Sequence[TimeDifference], views: Sequence[DatasetView]) -> None:
    """Raise InexactTimes if one of the differences could matter for the fetched rows."""
    for difference in differences:
        if not difference.pattern or any(view.has_text(difference.pattern, difference.columns) for view in views):
            cause = "DuckDB cannot read the dates or times in this statement as PostgreSQL would"
            raise InexactTimes("query", "SQL", cause, difference.advice)
