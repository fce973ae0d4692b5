"""Define the alert rules and evaluate them. `infra/prometheus/alerts.yaml` is generated from the same rules.

An alert fires when its condition has held at every poll for the rule's duration. If a server stops responding, its last
values apply for GAP_SECONDS. After that, the alert StoreSilent fires instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from tiering.model.watched import Series
from tiering.policy.thresholds import AlertThreshold

GAP_SECONDS = 300.0
"""How long a metric's last value still counts after reports stop. This equals Prometheus's lookback delta."""

HOUR = 3600.0
DAY = 86_400.0
WEEK = 7 * 86_400.0
BAR_AGE_MAX = 6 * HOUR


class AlertSeverity(StrEnum):
    """How urgently an alert needs attention."""

    CRITICAL = "critical"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class AlertRule:
    """The definition of an alert: a threshold on a metric, and the texts of its notification.

    Attributes:
        name: The alert's name, which is also the title of its section in docs/runbooks/alerts.md.
        metric: The metric that is checked. The rule is evaluated separately for each of its series.
        limit: The threshold. A value equal to it is still acceptable.
        for_seconds: How long the condition must hold before the alert fires.
        text: A one-sentence summary of the problem.
        remedy: The first thing that the operator should do, as a template for `remedy_for`.
        is_below: Whether the alert fires below the threshold instead of above it.
        traffic: Another metric, without labels, and the minimum value that it must have for the alert to fire. This is
            for ratios, which are meaningless with little traffic.
        repeat_seconds: The interval between notifications while the alert keeps firing.
    """

    name: str
    metric: str
    limit: float
    for_seconds: float
    severity: AlertSeverity
    text: str
    remedy: str
    is_below: bool = False
    traffic: tuple[str, float] | None = None
    repeat_seconds: float = 4 * HOUR

    def remedy_for(self, subject: str) -> str:
        """Return the remedy text with its placeholders filled in from a series label.

        For the label `postgresql/main`, `{store}` is `postgresql` and `{source}` is `main`.
        """
        store, _, source = subject.partition("/")
        return self.remedy.format(subject=subject, store=store, source=source)


ALERTS = (
    AlertRule("CacheHitRatioLow", "cache_hit_ratio", 0.8, 300, AlertSeverity.CRITICAL,
          "The cache hit ratio is low.",
          "If Redis was restarted, refill it with `tiering warm-cache --any-day`.", is_below=True,
          traffic=("cache_reads_per_second", 1.0)),
    AlertRule("QueriesSlow", "query_execution_time_p95", 1.0, 300, AlertSeverity.CRITICAL,
          "The p95 query latency is high.",
          "Check for blocked queries: `SELECT pid, pg_blocking_pids(pid), query FROM pg_stat_activity`."),
    AlertRule("ReplicationLags", "replication_lag", 60.0, 60, AlertSeverity.CRITICAL,
          "A replica or Tiering's WAL archiver (named `tiering`) is far behind the primary.",
          "Check that the replica or archiver is running and has disk space. Never drop the replication slot "
          "`tiering` on the primary while the policy has `log: continuous`. Otherwise run `tiering doctor`."),
    AlertRule("SlotUnreachable", "unreachable_slots", 0.0, 600, AlertSeverity.WARNING,
          "The WAL archiver cannot reach its replication slot on one server of the PostgreSQL cluster.",
          "List every server of the cluster in the database URL, and let Tiering's role connect to each. "
          "Alternatively, drop the slot on the unreachable server.", repeat_seconds=DAY),
    AlertRule("RegionFarBehind", "region_lag", 30.0, 0, AlertSeverity.CRITICAL,
          "The replication lag to another region exceeds the RPO.",
          "To see which replica lags and whether it can take over, run `tiering regions`. See "
          "docs/runbooks/alerts.md."),
    AlertRule("ErrorRateHigh", "error_rate", 0.05, 120, AlertSeverity.CRITICAL,
          "Too many of your applications' calls to Tiering fail.",
          "To see which server is unreachable, run `tiering health`. Then follow docs/runbooks/server-down.md.",
          traffic=("throughput_requests_per_second", 0.2)),
    AlertRule("StoreSilent", "silence", 300.0, 0, AlertSeverity.CRITICAL,
          "A server does not respond.",
          "To see what is running, run `tiering status`. To see why a server refuses connections, run `tiering "
          "doctor`."),
    AlertRule("ServerRestarted", "server_restarted", 0.0, 0, AlertSeverity.WARNING,
          "A database server has restarted.",
          "If you did not restart the server, look for the cause in its log. Check `dmesg` for a lack of memory."),
    AlertRule("UncleanShutdown", "unclean_shutdown", 0.0, 0, AlertSeverity.WARNING,
          "Tiering is running again after a power cut, or after its processes were killed.",
          "The next runs resume the interrupted work. To check that every server is back, run `tiering doctor`."),
    AlertRule("StoresDiverged", "divergences", 0.0, 0, AlertSeverity.CRITICAL,
          "The databases and S3 are at different points in time. Moves and cleanup have stopped, and some queries "
          "fail.",
          "Finish the restore or failover, then run `tiering reconcile`; see docs/runbooks/reconcile.md."),
    AlertRule("UnusualExpiry", "unusually_expired_units", 0.0, 0, AlertSeverity.CRITICAL,
          "Data may have expired by mistake: an unusually large part of a dataset expired, its retention was "
          "shortened, or old rows were just loaded.",
          "To see what expired and until when you can bring it back, run `tiering undo`. See docs/runbooks/undo.md.",
          repeat_seconds=DAY),
    AlertRule("LakeObjectDamaged", "damaged_objects", 0.0, 0, AlertSeverity.CRITICAL,
          "A data file on S3 is missing or damaged.",
          "To repair the file from an intact copy, run `tiering scrub`. See docs/runbooks/damaged-object.md.",
          repeat_seconds=DAY),
    AlertRule("GatewayDown", "gateway_unreachable_documents", 0.0, 60, AlertSeverity.CRITICAL,
          "No gateway is running, so the application cannot read the documents that were moved out of MongoDB.",
          "Start `tiering gateway`. Do not connect the application directly to MongoDB until `tiering untier` has "
          "brought the documents back."),
    AlertRule("GatewayBypassed", "gateway_bypassing_hosts", 0.0, 120, AlertSeverity.CRITICAL,
          "The application connects directly to MongoDB, so it does not see moved documents. Further moves are "
          "paused.",
          "To find the application's host, run `tiering gateway status`. Connect the application to the gateway. See "
          "docs/runbooks/alerts.md."),
    AlertRule("GatewayRecallsFail", "gateway_failed_recalls", 0.0, 0, AlertSeverity.CRITICAL,
          "The gateway refuses commands, because it cannot bring their documents back into MongoDB.",
          "Look for the cause in the gateway's log. See docs/tradingagents/gateway.md."),
    AlertRule("GatewayRecalledShareHigh", "gateway_recalled_share", 0.5, 300, AlertSeverity.WARNING,
          "Most of the documents that were moved out of a collection are back in MongoDB.",
          "To find the commands that requested these documents, read the gateway's log.", repeat_seconds=24 * HOUR),
    AlertRule("RunFailed", "run_failed", 0.0, 60, AlertSeverity.CRITICAL,
          "A flow run has failed.",
          "Find the cause in the run's log in Prefect, and correct it. Then run `prefect deployment run {subject}`.",
          repeat_seconds=WEEK),
    AlertRule("JobFailed", "job_failed", 0.0, 0, AlertSeverity.CRITICAL,
          "A job has failed in a command that nobody was watching.",
          "The alert resolves when the job succeeds.", repeat_seconds=WEEK),
    AlertRule("JobOverdue", "job_overdue", 0.0, 1800, AlertSeverity.CRITICAL,
          "A job that the policy asks for does not happen.",
          "If you do not want it, add `{subject}: off` to `schedules:` in the policy file.", repeat_seconds=WEEK),
    AlertRule("PolicyInvalid", "policy_invalid", 0.0, 60, AlertSeverity.CRITICAL,
          "The policy file is invalid, so no rows are moved or expired.",
          "Correct the file, and check it with `tiering policies lint`.", repeat_seconds=DAY),
    AlertRule("DeploymentsOutdated", "deployment_differences", 0.0, 600, AlertSeverity.CRITICAL,
          "Prefect's deployments differ from the policy file.",
          "Run `tiering deploy`. In containers, apply the policy as described in docs/optional/containers.md.",
          repeat_seconds=DAY),
    AlertRule("ServiceStopped", "service_stopped", 0.0, 600, AlertSeverity.WARNING,
          "A service that the policy needs does not work.",
          "Start it, or read why it fails in .stack/logs/{subject}.log.", repeat_seconds=WEEK),
    AlertRule("CheckNotPermitted", "missing_rights", 0.0, 600, AlertSeverity.WARNING,
          "Tiering lacks a privilege that it needs to watch a server.",
          "Until you grant it, a failure there may go unnoticed.", repeat_seconds=WEEK),
    AlertRule("BackupOverdue", "backup_overdue", 0.0, 1800, AlertSeverity.CRITICAL,
          "A backup is overdue.",
          "Check your crontab, or the runs and the schedule of the flow `backup` in Prefect. To take a backup now, run "
          "`tiering backup {store}`.", repeat_seconds=WEEK),
    AlertRule("ArchiveGap", "archive_gaps", 0.0, 300, AlertSeverity.CRITICAL,
          "The WAL or oplog archive has a gap or lags, so you cannot restore to some points in time.",
          "Check that the archiver runs (`tiering status`), and that `tiering backups` lists a full backup after the "
          "gap.", repeat_seconds=WEEK),
    AlertRule("BackupIncomplete", "backup_incomplete", 0.0, 0, AlertSeverity.CRITICAL,
          "The newest backup lacks data, or its test restore could not read some.",
          "`tiering backups` names the data. Grant the privileges or install what is missing, or list the data in "
          "`may_omit`. Then run `tiering backup {store}`.", repeat_seconds=WEEK),
    AlertRule("SourceShrank", "source_losses", 0.0, 0, AlertSeverity.CRITICAL,
          "A store has lost most of its content between two backups.",
          "If the loss was not intended, restore the data. Then run `tiering backups accept-loss {store} --source "
          "{source}`. Until then, Tiering keeps the last good backup, but pgBackRest can still expire its own "
          "backups.", repeat_seconds=DAY),
    AlertRule("TestRestoreOverdue", "test_restore_overdue", 0.0, 1800, AlertSeverity.WARNING,
          "No recent backup has passed a test restore.",
          "In Prefect, check the runs of the flow `test-restore`, and that its schedule is on. To test a backup now, "
          "run `tiering backups verify --store {store} --prove`.", repeat_seconds=WEEK),
    AlertRule("RunCrashed", "run_crashed", 0.0, 60, AlertSeverity.WARNING,
          "The process of a flow run has died.",
          "To repeat the run now, run `prefect deployment run {subject}`. If nobody stopped the worker, check "
          "`dmesg` for a lack of memory.", repeat_seconds=WEEK),
    AlertRule("RunsLate", "run_delay", 300.0, 600, AlertSeverity.WARNING,
          "Flow runs do not start on time.",
          "To see whether a worker is online, run `tiering doctor`. If so, look in Prefect for runs that keep it "
          "busy.",
          repeat_seconds=WEEK),
    AlertRule("UnitQuarantined", "dataset_quarantines", 0.0, 0, AlertSeverity.WARNING,
          "A time range of a dataset failed a check and is quarantined, so its rows do not move.",
          "To see the cause, run `tiering explain {subject}`. Correct the cause, and then run the release command "
          "that the output shows.",
          repeat_seconds=WEEK),
    AlertRule("DocumentsInConflict", "document_conflicts", 0.0, 0, AlertSeverity.CRITICAL,
          "Your application has written documents that had already moved. Reads that need them fail.",
          "To see both versions, run `tiering conflicts {subject} --json`. See docs/runbooks/late-rows.md.",
          repeat_seconds=DAY),
    AlertRule("MovesPaused", "dataset_obstacles", 0.0, 0, AlertSeverity.WARNING,
          "A change to a table or collection prevents Tiering from moving or expiring its rows.",
          "To see the cause and how to fix it, run `tiering doctor`. Queries are not affected.", repeat_seconds=WEEK),
    AlertRule("RetentionOverdue", "retention_overdue", 0.0, 0, AlertSeverity.WARNING,
          "Rows are past their retention, but do not expire, because the date is not confirmed.",
          "Check the clocks, and then run `tiering confirm-date TODAY`, with today's date as YYYY-MM-DD.",
          repeat_seconds=WEEK),
    AlertRule("MovedTooEarly", "moved_too_early", 0.0, 0, AlertSeverity.WARNING,
          "Rows that are younger than the policy's age have moved, so your application does not see them.",
          "Check the clocks. `tiering doctor` prints the `tiering untier` command that brings the rows back.",
          repeat_seconds=DAY),
    AlertRule("AgeRuleMissing", "age_rule_missing", 0.0, 0, AlertSeverity.WARNING,
          "Rows are due by the calendar, but wait until the policy file says how their age is measured.",
          "To move and expire them, add the line `age_from: calendar`. To keep them, add `age_from: newest_row`.",
          repeat_seconds=WEEK),
    # The delay lets a flow retry its task, between whose attempts no process works on the operation.
    AlertRule("WorkUnfinished", "unfinished_operations", 0.0, 300, AlertSeverity.WARNING,
          "An update, delete, conversion, erasure or untier stopped halfway, and will not finish by itself.",
          "To see the operation and how to finish or abandon it, run `tiering status`. See docs/runbooks/alerts.md.",
          repeat_seconds=DAY),
    AlertRule("LakeObjectRepaired", "repaired_objects", 0.0, 0, AlertSeverity.WARNING,
          "A missing or damaged data file on S3 was restored from another copy.",
          "No row is lost. If there was no recent restore or failover, find out what deleted or changed the file.",
          repeat_seconds=WEEK),
    AlertRule("RegionBehind", "region_lag", 10.0, 0, AlertSeverity.WARNING,
          "Replication to another region is lagging.",
          "Check the network link between the regions. `tiering regions` lists every replica.", repeat_seconds=DAY),
    AlertRule("FollowLags", "follow_lag", HOUR, 0, AlertSeverity.WARNING,
          "Changes in TradingAgents-CN have not been copied for an hour or more.",
          "To see why copying fails, run `tiering adopt follow --once`.", repeat_seconds=DAY),
    AlertRule("DatabaseNotFollowed", "undecided_database", 0.0, 0, AlertSeverity.WARNING,
          "A database that may contain the users and reports of TradingAgents-CN is not being copied.",
          "To list the possible databases, run `tiering adopt follow --once`. Then choose the right database with "
          "`tiering adopt copy --live NAME`.",
          repeat_seconds=DAY),
    AlertRule("BarsStale", "platform_bar_age", BAR_AGE_MAX, 0, AlertSeverity.WARNING,
          "The daily prices of TradingAgents-CN are missing for the previous trading day.",
          "If FollowLags is not firing too, check the sync job of TradingAgents-CN and its data vendor's token.",
          repeat_seconds=DAY),
    AlertRule("StorageFills", "storage_utilization", 0.8, 600, AlertSeverity.WARNING,
          "A disk is filling up.",
          "To find out what is growing, follow docs/runbooks/full-disk-or-bucket.md.", repeat_seconds=DAY),
    AlertRule("ConnectionPoolFills", "connection_pool_utilization", 0.7, 300, AlertSeverity.WARNING,
          "A database has few connections left.",
          "Terminate the sessions that are `idle in transaction`. To find them, run `SELECT pid, application_name, "
          "state FROM pg_stat_activity`.",
          repeat_seconds=DAY),
    AlertRule("SlowQueries", "slow_query_count", 10.0, 180, AlertSeverity.WARNING,
          "Many queries take over a second.",
          "Check for blocked queries: `SELECT pid, pg_blocking_pids(pid), query FROM pg_stat_activity`.",
          repeat_seconds=DAY),
    AlertRule("CacheMemoryFills", "cache_memory_utilization", 0.85, 600, AlertSeverity.WARNING,
          "Redis has little memory left.",
          "A full cache is normal: act only if the hit ratio also falls.", repeat_seconds=WEEK),
)  # fmt: skip
BY_NAME = {alert.name: alert for alert in ALERTS}
"""The alert rules by name, with their default thresholds and severities, which the policy may change."""


def with_thresholds(thresholds: Mapping[str, AlertThreshold]) -> tuple[AlertRule, ...]:
    """Return all rules, with a policy's thresholds and severities for the metrics that it names."""
    rules = []
    for alert in ALERTS:
        threshold = thresholds.get(alert.metric, AlertThreshold(alert.limit, alert.severity))
        rules.append(replace(alert, limit=threshold.limit, severity=AlertSeverity(threshold.severity)))
    return tuple(rules)


@dataclass(frozen=True, slots=True)
class AlertState:
    """The state of an alert whose condition currently holds.

    Attributes:
        since: The Unix time of the first poll at which the condition held.
        seen_at: The Unix time of the last poll that had a value for the alert's metric.
        is_firing: Whether the condition has held for the rule's whole duration. Until then, the alert is pending.
    """

    since: float
    seen_at: float
    value: float
    is_firing: bool


Key = tuple[str, str]
"""Identifies one instance of an alert: the rule's name, and the label of the series that triggered it."""

AlertStates = Mapping[Key, AlertState]
"""The pending and firing alerts."""


def firing_keys(states: AlertStates) -> list[Key]:
    """List the alerts that are firing, sorted."""
    return sorted(key for key, state in states.items() if state.is_firing)


def _condition_holds(alert: AlertRule, value: float, values: Mapping[Series, float]) -> bool:
    if alert.traffic is not None and values.get(Series(alert.traffic[0]), 0.0) < alert.traffic[1]:
        return False
    return value < alert.limit if alert.is_below else value > alert.limit


def series_of(key: Key) -> Series:
    """Return the series that an alert is about."""
    return Series(BY_NAME[key[0]].metric, key[1])


def evaluate_rules(
    before: AlertStates,
    values: Mapping[Series, float],
    now: float,
    is_complete: bool = False,
    rules: Sequence[AlertRule] = ALERTS,
) -> AlertStates:
    """Evaluate all alert rules against the values of a poll at the Unix time `now`; return the new states.

    `is_complete` means that every server has responded, so a series that is missing has ended, rather than being
    unknown.
    """
    states = {}
    for alert in rules:
        for series, value in values.items():
            if series.name == alert.metric and _condition_holds(alert, value, values):
                earlier = before.get((alert.name, series.of))
                since = earlier.since if earlier else now
                is_firing = now - since >= alert.for_seconds
                states[alert.name, series.of] = AlertState(since, now, value, is_firing)
    for key, state in before.items():
        is_unknown = not is_complete and series_of(key) not in values
        if is_unknown and now - state.seen_at <= GAP_SECONDS:
            is_firing = now - state.since >= BY_NAME[key[0]].for_seconds
            states[key] = replace(state, is_firing=is_firing)
    return states
