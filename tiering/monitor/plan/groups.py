"""Assign each metric to a page of the monitor's website, according to the database or bucket that it describes."""

from __future__ import annotations

from tiering.model.watched import Series

GROUPS = {
    "postgresql": "PostgreSQL",
    "mongodb": "MongoDB",
    "redis": "Redis",
    "storage": "Disks and S3",
    "applications": "Applications",
    "data": "Data and flows",
}

_NAME_PREFIXES = {
    "mongodb": ("gateway_",),
    "redis": ("cache_", "eviction_", "key_"),
    "storage": ("available_storage_", "storage_", "disk_"),
    "applications": ("response_", "throughput_", "error_", "query_", "slow_query_"),
}


def group_of(series: Series) -> str:
    """Return the name of the metrics page on which a time series is shown.

    The page is chosen by the metric's name if possible. Otherwise it is chosen by the system named in the series'
    label, such as `postgresql` in `postgresql/main, replica`.
    """
    by_name = [group for group, prefixes in _NAME_PREFIXES.items() if series.name.startswith(prefixes)]
    by_label = [part.partition("/")[0] for part in series.of.split(", ")]
    return next((group for group in (*by_name, *by_label) if group in GROUPS), "data")
