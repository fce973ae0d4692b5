"""Define the metrics that the monitor collects, with their names, descriptions and display formats."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from tiering.model.text import significant
from tiering.model.watched import Series


@dataclass(frozen=True, slots=True)
class MetricDefinition:
    """The definition of a metric.

    Attributes:
        name: The metric's name. It is exported to Prometheus with the prefix `tiering_`.
        unit: One of "share", "seconds", "bytes", "per second" or "count".
        of: The name of the metric's label, whose value is `Series.of`. It is empty if the metric has no label.
        text: A description of what the metric measures.
    """

    name: str
    unit: str
    of: str
    text: str


METRICS = (
    MetricDefinition("cache_hit_ratio", "share", "", "Share of reads by key that the cache served, over five minutes."),
    MetricDefinition(
        "cache_reads_per_second", "per second", "", "Reads by key of all applications, over the last minute."
    ),
    MetricDefinition("response_time_p95", "seconds", "path", "95th percentile of the latency of application calls."),
    MetricDefinition(
        "throughput_requests_per_second", "per second", "", "Calls of all applications, over the last minute."
    ),
    MetricDefinition(
        "error_rate", "share", "", "Share of calls that failed because of an unavailable store or a timeout."
    ),
    MetricDefinition(
        "query_execution_time_p95", "seconds", "database", "95th percentile of application query latency."
    ),
    MetricDefinition(
        "slow_query_count", "count", "", "Application queries that took a second or more, in the last minute."
    ),
    MetricDefinition(
        "connection_pool_utilization", "share", "database", "Share of the server's connections that are in use."
    ),
    MetricDefinition("replication_lag", "seconds", "replica", "Lag of a replica, or the time since it disconnected."),
    MetricDefinition("region_lag", "seconds", "copy", "Replication lag of a store in another region."),
    MetricDefinition("cache_memory_utilization", "share", "", "Memory usage of the fullest Redis master."),
    MetricDefinition("eviction_rate", "per second", "", "Keys that Redis evicted for lack of memory."),
    MetricDefinition("key_expiration_rate", "per second", "", "Redis keys whose TTL expired."),
    MetricDefinition("data_freshness", "seconds", "dataset", "Age of the newest row; for price bars, in trading time."),
    MetricDefinition("available_storage_space", "bytes", "disk", "Free disk space."),
    MetricDefinition("storage_utilization", "share", "disk", "Share of disk space in use."),
    MetricDefinition(
        "storage_latency_p95", "seconds", "store", "95th percentile of the latency of small writes or requests."
    ),
    MetricDefinition("storage_throughput", "per second", "disk", "Bytes read and written."),
    MetricDefinition("disk_io_utilization", "share", "disk", "Share of time in which the disk was busy."),
    MetricDefinition("quarantined_units", "count", "", "Units that need manual action; see `tiering explain`."),
    MetricDefinition(
        "divergences", "count", "", "Signs that a store was restored or failed over; see `tiering reconcile`."
    ),
    MetricDefinition("backup_age", "seconds", "store", "Time since the start of the newest backup that did not fail."),
    MetricDefinition(
        "proven_backup_age", "seconds", "store", "Time since the start of the newest test-restored backup."
    ),
    MetricDefinition("drill_age", "seconds", "", "Time since the newest recovery drill that passed."),
    MetricDefinition("unusually_expired_units", "count", "dataset", "Units that are kept after an unusual expiry."),
    MetricDefinition(
        "follow_lag", "seconds", "", "Time since the start of the last complete round of following the platform."
    ),
    MetricDefinition(
        "platform_bar_age", "seconds", "", "Trading time in Shanghai since the day of the newest daily bar."
    ),
    MetricDefinition("undecided_database", "count", "database", "1 if it may be the platform's, but is not followed."),
    MetricDefinition("late_runs", "count", "", "Flow runs that should have started; check that a worker is running."),
    MetricDefinition("run_delay", "seconds", "", "How long the oldest late flow run has been waiting."),
    MetricDefinition(
        "run_failed", "count", "deployment", "1 if a flow run has failed, and no later one has completed."
    ),
    MetricDefinition(
        "run_crashed", "count", "deployment", "1 if a flow run has crashed, and no later one has completed."
    ),
    MetricDefinition("job_overdue", "count", "deployment", "1 if a job has missed two of its scheduled times."),
    MetricDefinition("job_failed", "count", "deployment", "1 if a job has failed in an unattended command."),
    MetricDefinition("service_stopped", "count", "service", "1 if a service that the policy needs does not work."),
    MetricDefinition("policy_invalid", "count", "", "1 if the policy file is unreadable or invalid."),
    MetricDefinition("deployment_differences", "count", "", "Ways in which the deployments differ from the policy."),
    MetricDefinition("missing_rights", "count", "store", "Metrics that the monitor is not permitted to read."),
    MetricDefinition("dataset_obstacles", "count", "dataset", "Obstacles that pause the moves of a table."),
    MetricDefinition("retention_overdue", "count", "dataset", "1 if rows are past their retention, but do not expire."),
    MetricDefinition("moved_too_early", "count", "dataset", "Moved time ranges that are not yet due to move."),
    MetricDefinition("age_rule_missing", "count", "dataset", "1 if rows wait until the policy has `age_from`."),
    MetricDefinition("unfinished_operations", "count", "dataset", "Operations on a dataset that stopped halfway."),
    MetricDefinition("document_conflicts", "count", "dataset", "Hot documents that conflict with a moved version."),
    MetricDefinition("dataset_quarantines", "count", "dataset", "Quarantined units of a dataset that has any."),
    MetricDefinition(
        "damaged_objects", "count", "dataset", "Lake objects that were missing or damaged at their last check."
    ),
    MetricDefinition(
        "repaired_objects", "count", "dataset", "Lake objects restored from another copy in the last day."
    ),
    MetricDefinition("backup_overdue", "count", "store", "1 if there is no backup, or two scheduled ones are missing."),
    MetricDefinition("test_restore_overdue", "count", "store", "1 if two scheduled test restores have not passed."),
    MetricDefinition("backup_incomplete", "count", "store", "1 if the newest backup lacks data or could not be read."),
    MetricDefinition("source_losses", "count", "store", "Losses of most of the content that nobody has accepted."),
    MetricDefinition("archive_gaps", "count", "store", "Gaps in the WAL or oplog archive, and whether it lags."),
    MetricDefinition("gateway_connections", "count", "", "Client connections of the gateway."),
    MetricDefinition(
        "gateway_direct_clients", "count", "", "Hosts that bypass the gateway, and do not see trimmed documents."
    ),
    MetricDefinition("gateway_bypassing_hosts", "count", "", "Hosts from which the application bypasses the gateway."),
    MetricDefinition("gateway_command_rate", "per second", "", "Commands that the gateway received."),
    MetricDefinition("gateway_recall_rate", "per second", "", "Documents that the gateway recalled."),
    MetricDefinition(
        "gateway_failed_recalls", "count", "", "Commands that the gateway refused in the last five minutes."
    ),
    MetricDefinition("gateway_trimmed_documents", "count", "collection", "Documents that are trimmed from MongoDB."),
    MetricDefinition("gateway_recalled_share", "share", "collection", "Share of the trimmed documents that are back."),
    MetricDefinition("gateway_unreachable_documents", "count", "", "Trimmed documents while no gateway is running."),
    MetricDefinition("silence", "seconds", "store", "For how long a server has not responded."),
    MetricDefinition("server_restarted", "count", "store", "1 for two minutes after a database server has restarted."),
    MetricDefinition("unclean_shutdown", "count", "", "1 for two minutes after a start that follows no clean stop."),
    MetricDefinition("unreachable_slots", "count", "store", "Members on which the archiver cannot reach its slot."),
)
BY_NAME = {metric.name: metric for metric in METRICS}

ONLY_ON_FAULTS = (
    *("silence", "run_failed", "run_crashed", "job_overdue", "job_failed", "service_stopped", "missing_rights"),
    *("dataset_obstacles", "unfinished_operations", "dataset_quarantines", "damaged_objects", "repaired_objects"),
    "document_conflicts",
)
"""The metrics that have no value while all is well."""

RATES = {
    "evicted_keys": "eviction_rate",
    "expired_keys": "key_expiration_rate",
    "disk_bytes": "storage_throughput",
    "disk_busy_seconds": "disk_io_utilization",
    "gateway_commands": "gateway_command_rate",
    "gateway_recalled_documents": "gateway_recall_rate",
}
"""For each cumulative counter, the name of the metric that reports its rate per second."""

SUMMED_RATES = ("eviction_rate", "key_expiration_rate")
"""Rates that are summed over all servers."""


def counter_rates(before: Mapping[Series, float], now: Mapping[Series, float], seconds: float) -> dict[Series, float]:
    """Convert counters to rates. A counter that decreased was reset by a restart, so it counts from zero."""
    totals: dict[Series, float] = {}
    for series, count in now.items():
        if series in before and seconds > 0:
            increase = count - before[series] if count >= before[series] else count
            name = RATES[series.name]
            rate = Series(name, "" if name in SUMMED_RATES else series.of)
            totals[rate] = totals.get(rate, 0.0) + increase / seconds
    return {series: min(1.0, rate) if BY_NAME[series.name].unit == "share" else rate for series, rate in totals.items()}


def format_metric(metric: MetricDefinition, value: float) -> str:
    """Format a value with its unit."""
    if metric.unit == "share":
        return f"{100 * value:.1f} %"
    if metric.unit == "seconds":
        return format_seconds(value)
    if metric.unit == "bytes" or metric.name == "storage_throughput":
        return _format_si(value, "B") + ("/s" if metric.unit == "per second" else "")
    return f"{value:,.0f}" if metric.unit == "count" else f"{value:,.1f}/s"


def format_seconds(seconds: float) -> str:
    """Format a duration in a suitable unit."""
    if seconds < 1:
        return f"{significant(1000 * seconds)} ms"
    for name, length in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{significant(seconds / length)} {name}"
    return f"{significant(seconds)} s"


def _format_si(value: float, unit: str) -> str:
    for prefix in ("", "k", "M", "G", "T"):
        if abs(value) < 1000:
            return f"{significant(value)} {prefix}{unit}"
        value /= 1000
    return f"{value:,.0f} P{unit}"
