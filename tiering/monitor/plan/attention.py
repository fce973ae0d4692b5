"""Build the overview page's list of problems that need an operator's attention, each with its remedy.

In a remedy, backquotes mark a command.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

from tiering.model.backup import BackupState
from tiering.model.conflicts import conflict_hint
from tiering.model.text import plural
from tiering.monitor.plan.alerts import BY_NAME, AlertSeverity, firing_keys, series_of
from tiering.monitor.plan.coverage import RecoveryCoverage, StoreCoverage
from tiering.monitor.plan.data_map import DatasetMap
from tiering.monitor.plan.metrics import format_seconds
from tiering.monitor.plan.notices import shorten_detail
from tiering.monitor.plan.schedules import SchedulePause, StalledUnits
from tiering.monitor.plan.state import MonitorState

CRITICAL = AlertSeverity.CRITICAL
WARNING = AlertSeverity.WARNING
CHECK_SERVERS = BY_NAME["StoreSilent"].remedy


@dataclass(frozen=True, slots=True)
class AttentionItem:
    """A problem that needs an operator's attention, as shown on the overview page.

    Attributes:
        link: The address of the page with the details, relative to the overview page.
        alert: The name of the alert that reports the same problem, if there is one.
    """

    severity: AlertSeverity
    title: str
    detail: str
    remedy: str
    link: str = ""
    alert: str = ""


def merge_issues(findings: Sequence[AttentionItem], alerts: Sequence[AttentionItem]) -> list[AttentionItem]:
    """Merge findings and firing alerts into one list, with critical items first.

    If a finding and an alert describe the same problem, only the finding is listed, with the alert's severity.
    """
    severities = {issue.alert: issue.severity for issue in alerts if issue.alert}
    issues = [replace(issue, severity=severities.get(issue.alert, issue.severity)) for issue in findings]
    covered = {issue.alert for issue in findings if issue.alert}
    issues += [issue for issue in alerts if issue.alert not in covered]
    return sorted(issues, key=lambda issue: issue.severity is not CRITICAL)


def metric_issues(state: MonitorState) -> Iterator[AttentionItem]:
    """Report firing alerts, unreachable stores, and what keeps the monitor from doing its job."""
    by_remedy = groupby(firing_keys(state.alerts), key=lambda key: (key[0], BY_NAME[key[0]].remedy_for(key[1])))
    for (name, remedy), grouped in by_remedy:
        alert = next(rule for rule in state.rules if rule.name == name)
        keys = list(grouped)
        duration = format_seconds(max(1.0, *(state.now - state.alerts[key].since for key in keys)))
        silenced = ", silenced" if state.silenced.get(name, 0.0) > state.now else ""
        detail = f"{'; '.join(label for _, label in keys)} ({name} for {duration}{silenced})"
        if cause := state.details.get(series_of(keys[0])):
            detail += f". {shorten_detail(cause)}"
        yield AttentionItem(alert.severity, alert.text.removesuffix("."), detail, remedy, alert=name)
    silent = {store: seconds for store, seconds in state.silent.items() if ("StoreSilent", store) not in state.alerts}
    if silent:
        detail = ", ".join(f"{store} for {format_seconds(seconds)}" for store, seconds in sorted(silent.items()))
        yield AttentionItem(CRITICAL, "No response", detail, CHECK_SERVERS)
    if (late := state.alerts.get(("RunsLate", ""))) and not late.is_firing:
        yield AttentionItem(
            WARNING, "A flow run is late", f"by {format_seconds(late.value)}", BY_NAME["RunsLate"].remedy
        )
    for right in state.missing_rights:
        if ("CheckNotPermitted", right.store) not in firing_keys(state.alerts):
            yield AttentionItem(WARNING, str(right), "", right.remedy)
    if not state.has_channels:
        yield AttentionItem(
            WARNING, "Notifications are off", "", "Set `TIERING_NOTIFY_URLS`, then run `tiering alerts test`."
        )


def data_issues(maps: Sequence[DatasetMap]) -> Iterator[AttentionItem]:
    """Report interrupted operations, conflicting documents, quarantined data and unreadable datasets."""
    for problem in dict.fromkeys(data_map.problem for data_map in maps if data_map.problem):
        names = [data_map.dataset.name for data_map in maps if data_map.problem == problem]
        subject = plural(len(names), "dataset") if names[1:] else names[0]
        yield AttentionItem(CRITICAL, f"The hot tier of {subject} cannot be read", problem, CHECK_SERVERS)
    for data_map in maps:
        for work in data_map.unfinished:
            yield AttentionItem(WARNING, f"Unfinished {work.kind}", work.cause, work.remedy, alert="WorkUnfinished")
        if data_map.conflict_count:
            title = f"{plural(data_map.conflict_count, 'document')} in conflict"
            name = data_map.dataset.name
            yield AttentionItem(WARNING, title, name, conflict_hint(name))
        if data_map.quarantined:
            title = plural(len(data_map.quarantined), "quarantined unit")
            name = data_map.dataset.name
            remedy = "Correct the rows or the data quality rules, then run `tiering release UNIT`."
            yield AttentionItem(WARNING, title, name, remedy, f"datasets/{name}?show=quarantined", "UnitQuarantined")


def schedule_issues(pauses: Sequence[SchedulePause], stalls: Sequence[StalledUnits]) -> Iterator[AttentionItem]:
    """Report paused schedules, and data that is due to move but is not moving."""
    for pause in pauses:
        yield AttentionItem(WARNING, "Scheduled runs do not start", pause.text, pause.remedy)
    for stall in stalls:
        link = f"datasets/{stall.dataset}?show=due"
        yield AttentionItem(WARNING, f"Units of {stall.dataset} do not move", stall.text, stall.remedy, link)


def recovery_issues(coverage: RecoveryCoverage) -> Iterator[AttentionItem]:
    """Report whatever would make a recovery fail or lose data, or leaves it untested."""

    def report(
        severity: AlertSeverity, title: str, remedy: str, test: Callable[[StoreCoverage], object], alert: str = ""
    ) -> Iterator[AttentionItem]:
        if stores := [store for store in coverage.stores if test(store)]:
            command = remedy.format("STORE" if stores[1:] else stores[0].strategy.store)
            yield AttentionItem(severity, title, ", ".join(store.name for store in stores), command, alert=alert)

    def is_behind(store: StoreCoverage) -> bool:
        # Only recovery tiers have a heartbeat. Without it, an idle database would look like a stopped archiver.
        rpo = coverage.rpo_of(store)
        return bool(rpo and store.window and coverage.at - store.window.ends > rpo)

    def has_gap(store: StoreCoverage) -> bool:
        return bool(store.window and store.window.gap)

    def is_overdue(store: StoreCoverage) -> bool:
        return store.is_overdue(coverage.at)

    def has_failed(store: StoreCoverage) -> bool:
        return bool(store.entries) and store.entries[-1].state is BackupState.FAILED

    if not coverage.stores:
        yield AttentionItem(WARNING, "Nothing is backed up", "", "Add a `backup_strategy` to the policy file.")
    back_up = "Run `tiering backup {}`."
    inspect = "For details, run `tiering backups`. "
    remedy = "The first backups start after `tiering install`. To take one now, run `tiering backup {}`."
    yield from report(WARNING, "No backup yet", remedy, lambda store: not store.entries, "BackupOverdue")
    yield from report(CRITICAL, "The newest backup failed", inspect + back_up, has_failed)
    yield from report(CRITICAL, "The archive has a gap", inspect + back_up, has_gap, "ArchiveGap")
    remedy = "Check that `tiering stream {}` and `tiering heartbeat` are running."
    yield from report(CRITICAL, "The latest recovery point is older than the RPO", remedy, is_behind)
    remedy = f"Check the flow's runs in Prefect. {back_up}"
    yield from report(WARNING, "A backup is overdue", remedy, is_overdue, "BackupOverdue")
    remedy = "Run `tiering backups verify --store {} --prove`."
    yield from report(
        WARNING, "No test restore yet", remedy, lambda store: store.newest and not coverage.is_tested(store)
    )
    for store in coverage.stores:
        if store.problem:
            yield AttentionItem(CRITICAL, f"The PITR window of {store.name} is unknown", store.problem, inspect)
    if coverage.shares_disk:
        remedy = "Set `TIERING_BACKUP_DIR` or `TIERING_BACKUP_S3_URL`; see `tiering backups copy --help`."
        yield AttentionItem(WARNING, "Backups share the data's disk", "a disk failure would destroy both", remedy)
    for drill in coverage.drills:
        if drill.report and not drill.report["passed"]:
            tier = drill.objective.tier
            causes = ", ".join(drill.report["failed_by"])
            remedy = f"See docs/runbooks/drill.md, then run `tiering drill --tier {tier}`."
            yield AttentionItem(CRITICAL, f"The last drill of recovery group {tier} failed", causes, remedy)
    untested = [str(drill.objective.tier) for drill in coverage.drills if not drill.report]
    if untested and all(store.newest for store in coverage.stores):
        remedy = f"Run `tiering drill --tier {untested[0]}`."
        yield AttentionItem(WARNING, "No drill yet", f"recovery group {', '.join(untested)}", remedy)
