"""Format the report of a disaster recovery test: its objectives, measurements, defects and next actions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from enum import Enum
from typing import Any

from tiering.model.recovery import PLATFORM_COMPONENT, DrillReport, Measured, RegionIncident
from tiering.model.text import TimeStyle, format_time, markdown

BAD_PROBE = "bad_probe"
ACTIONS = {
    "missing_backup": "Back up the store now, and find out why the scheduled backup is missing: `tiering backups`.",
    "stale_backup": "Take a backup now. In Prefect, check the schedule and the last runs of the backup's deployment.",
    "corrupt_backup": "Take a full backup now. Compare the object's versions in the bucket to find who changed it.",
    "wrong_key": (
        "Fetch your safe copy of the backup key now, before you need the backups. See docs/runbooks/lost-key.md."
    ),
    "failed_verification": "Check whether the primary has the same defect. If not, take a full backup of that store.",
    "restore_failed": (
        "The defect shows which step failed. To repeat that step, run `tiering restore --store STORE --into PLACE`."
    ),
    "unavailable": "Run the drill again. If the bucket stays unreachable, see docs/runbooks/lost-own-servers.md.",
    "log_gap": "Take a full backup now: times after the gap are not recoverable. Find out why archiving stopped.",
    "no_recovery_point": (
        "There is no time to which all data stores can be restored. To look for gaps in the WAL and oplog "
        "archives, run `tiering backups`."
    ),
    "no_common_point": (
        "The heartbeats (rows that Tiering writes every second) differ between the data stores. Check that "
        "exactly one `tiering heartbeat` writes to all of them."
    ),
    "broken_chain": (
        "Earlier heartbeats (rows that Tiering writes every second) were changed or lost. Compare them with a "
        "restore to an earlier time, and find out which program changed them."
    ),
    "overshoot": (
        "A restore contains writes from after the requested time. Check the servers' clocks, and where the "
        "replay of the WAL or oplog stopped."
    ),
    "clock_skew": (
        "The RPO cannot be trusted: synchronize the clocks of the primary, the backup repository and this machine."
    ),
    "undershoot": (
        "A restore ended before the requested time, because WAL or oplog is missing. Check that archiving is running."
    ),
    "other_history": (
        "The restores to an earlier time and to the latest time contradict each other, probably because "
        "production was restored in between. Take a full backup."
    ),
    "missing_extension": (
        "Install the extension on this machine and on the recovery servers, unless it was dropped on purpose. "
        "`tiering doctor` says what this machine lacks."
    ),
    "lost_role": "Roles are missing after a restore: check that the whole server is backed up, not one database.",
    "lost_grant": "Privileges are missing after a restore, so applications would be denied access.",
    "changed": "A restored object differs from the primary's. Take a full backup, and run the drill again.",
    "lost_database": "A database is not in the backup. Check the backup user's privileges, and back up again.",
    "lost_table": "A table or view is not in the backup. Check the backup user's privileges, and back up again.",
    "lost_index": "An index is missing, so queries would be slow. Check the backup's verification.",
    "lost_collection": "A collection is not in the backup. Check the backup user's privileges, and back up again.",
    "ttl_deletion": "A TTL index deletes restored documents. Drop the TTL index, or recover to a time without it.",
    "missing_object": (
        "A file of moved rows is missing from the restored S3 bucket. Run `tiering scrub`, and then `tiering "
        "backup lake`."
    ),
    "wrong_files": "The restored files differ from their snapshot: take a new backup of that store.",
    "wrong_slot_map": "The hash slots of the snapshot and the restored cluster differ: take a new backup of Redis.",
    "slow_probe": "Queries on the restored servers are too slow: use larger servers, or warm their caches.",
    BAD_PROBE: (
        "The probe is wrong, not the backup. Correct the probe (the drill's test query) in the policy file, and "
        "check it with `tiering doctor`."
    ),
    "wrong_region": "Correct the address in that region's .env file: a failover would not reach that region.",
    "copy_silent": "Start the server in that region, or correct its address in the region's .env file.",
    "copy_unfit": "Fix what the defect describes; until then a failover is refused.",
    "copy_stands_still": (
        "Replication has stalled: read the replica's log. If a PostgreSQL standby has lost its replication slot, "
        "clone the standby again."
    ),
    "object_missing": "Run `tiering mirror --once`, and find out why the mirror did not copy the object.",
    "object_differs": "Find the correct copy with `tiering fsck`. Delete a wrong mirror copy to have it copied again.",
    "no_mirror": "Create the bucket in that region; `tiering mirror` fills it.",
    "no_guard": "Run `tiering guard` in the primary region, as a service.",
    "guard_silent": (
        "The primary region's guard is not running or cannot reach the witness bucket, which records the primary "
        "region. Read the log of `tiering guard`."
    ),
    "witness_unwritable": "No failover is possible: check the witness bucket's address, credentials and permissions.",
    "switch_refused": "Grant the privilege, or meet the precondition, that the defect describes.",
    "failover_failed": "The defect shows the step at which a real failover would have stopped.",
}
"""Maps each kind of defect that a recovery test can find to the advice that its report gives."""

_ANY_RPO = "back up, or archive WAL or oplog, more often."
_PLATFORM_RPO = (
    "continuous backup of this MongoDB needs a replica set and the service platform-log "
    "(docs/tradingagents/recovery.md)."
)
_ANY_ACTION = "Read the defect's description and the run's log."


def title_of(report: DrillReport) -> str:
    """Return a one-line title that says which recovery test ran, and whether it passed."""
    result = "passed" if report.passed else "FAILED"
    return f"Drill {f'tier {report.tier}, ' if report.tier else ''}{report.incident}: {result}"


def describe_incident(report: DrillReport) -> str:
    """Return a sentence that gives the time of a recovery test's simulated incident, for the test's report."""
    style = TimeStyle.MICROSECOND if report.incident_at.microsecond else TimeStyle.SECOND
    holder = "replicas" if report.incident == RegionIncident.REGION_OUTAGE else "vault"
    return f"Incident at {format_time(report.incident_at, style)}: only what the {holder} held then counts."


def summarize_drill(report: DrillReport) -> str:
    """Summarize a disaster recovery test's result in a few lines of plain text, for notifications."""
    lines = [title_of(report), describe_incident(report)]
    lines += [
        f"{measured.component}: {_status_label(measured, report)}; "
        f"RTO {_format_duration(measured.rto)} of {_format_duration(measured.rto_objective)}, "
        f"RPO {_format_duration(measured.rpo)} of {_format_duration(measured.rpo_objective)}{_rpo_mark(measured)}"
        for measured in report.measured
    ]
    lines += [f"DEFECT {defect.code}: {defect.subject}: {defect.text}" for defect in report.defects]
    return "\n".join(lines)


def markdown_of(report: DrillReport, notifications: Sequence[tuple[str, str]] = (), evidence: str = "") -> str:
    """Return the full report as Markdown. `notifications` has the channel and the problem of each delivery."""
    seconds = (report.ended_at - report.began_at).total_seconds()
    lines = [f"# {title_of(report)}", ""]
    warning = "**Do not rely on this recovery until the problems below are fixed.**"
    lines += ["Every component was recovered within its objectives." if report.passed else warning, ""]
    start_time = format_time(report.began_at, TimeStyle.SECOND)
    lines += [
        f"{report.recovery.capitalize()} recovery: {report.scope}. Started {start_time}, took {seconds:.0f} s.",
        describe_incident(report),
        "",
        "| component | result | RTO measured | objective | RPO measured | objective |",
        "|---|---|---|---|---|---|",
    ]
    lines += [
        f"| {measured.component} | {_status_label(measured, report)} "
        f"| {_format_duration(measured.rto)} | {_format_duration(measured.rto_objective)} "
        f"| {_format_duration(measured.rpo)}{_rpo_mark(measured)} | {_format_duration(measured.rpo_objective)} |"
        for measured in report.measured
    ]
    lines += ["", "## Defects" if report.defects else "No defects.", ""]
    lines += [f"- **{defect.code}** ({markdown(defect.subject)}): {markdown(defect.text)}" for defect in report.defects]
    lines += ["", "## Next actions", "", *(f"1. {action}" for action in actions_of(report)), ""]
    lines += ["## Recovery points", ""]
    lines += [f"- {point.pick}: {format_time(point.at, TimeStyle.SECOND)}" for point in report.points]
    if report.common_seq:
        lines.append(f"- all stores agree up to heartbeat {report.common_seq:,}")
    lines += [f"- {markdown(note)}" for note in report.notes]
    lines += ["", "## Probes", ""]
    lines += [f"- {measured.component}: {markdown(measured.text)}" for measured in report.measured]
    lines += ["", "## Timing", "", "| phase | subject | seconds |", "|---|---|---|"]
    lines += [f"| {phase.name} | {markdown(phase.subject)} | {phase.seconds:.1f} |" for phase in report.phases]
    if notifications:
        lines += ["", "## Notifications", ""]
        lines += [
            f"- {channel}: {'NOT REACHED: ' + markdown(problem) if problem else 'sent'}"
            for channel, problem in notifications
        ]
    if evidence:
        lines += ["", f"Signed evidence: `{evidence}` (`tiering evidence verify`)."]
    return "\n".join(lines) + "\n"


def actions_of(report: DrillReport) -> list[str]:
    """List what the operator should do about the problems that a recovery test found, without duplicates."""
    actions = [ACTIONS.get(defect.code, _ANY_ACTION) for defect in report.defects]
    for measured in report.measured:
        if measured.rto is not None and measured.rto > measured.rto_objective:
            actions.append(
                f"{measured.component} missed its RTO: to find the slow step, see the report's section Timing. "
                "Use larger servers or smaller backups."
            )
        if measured.rpo is not None and measured.rpo > measured.rpo_objective:
            remedy = _PLATFORM_RPO if measured.component == PLATFORM_COMPONENT else _ANY_RPO
            actions.append(f"{measured.component} missed its RPO: {remedy}")
        if not measured.is_recovered and not report.defects:
            actions.append(f"{measured.component} was not recovered.")
    return list(dict.fromkeys(actions)) or ["None. The next drill runs on schedule."]


def failure_codes(report: DrillReport) -> tuple[str, ...]:
    """List the codes of a drill's defects and missed objectives."""
    missed = []
    for measured in report.measured:
        missed += ["rto_missed"] if measured.rto is not None and measured.rto > measured.rto_objective else []
        missed += ["rpo_missed"] if measured.rpo is not None and measured.rpo > measured.rpo_objective else []
        missed += ["not_recovered"] if not measured.is_recovered and not _is_untested(measured, report) else []
    return tuple(dict.fromkeys([*(defect.code for defect in report.defects), *missed]))


def document_of(report: DrillReport) -> dict[str, Any]:
    """Convert a report and its verdict to the JSON document that is signed as evidence."""
    document: dict[str, Any] = _to_json_value(asdict(report))
    return document | {"passed": report.passed, "failed_by": list(failure_codes(report))}


def _to_json_value(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_value(item) for item in value]
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, datetime):
        return value.isoformat()
    return value.value if isinstance(value, Enum) else value


def _is_untested(measured: Measured, report: DrillReport) -> bool:
    """Return whether a component failed the recovery test only because one of its test queries is invalid."""
    is_only_fault = all(defect.code == BAD_PROBE for defect in report.defects)
    return is_only_fault and any(defect.subject.startswith(f"{measured.component}: ") for defect in report.defects)


def _status_label(measured: Measured, report: DrillReport) -> str:
    if measured.is_met:
        return "GREEN: met"
    if _is_untested(measured, report):
        return "RED: its probe is wrong"
    if not measured.is_recovered:
        return "RED: not recovered"
    return "RED: RTO missed" if measured.rto is None or measured.rto > measured.rto_objective else "RED: RPO missed"


def _rpo_mark(measured: Measured) -> str:
    return f" (borrowed from {measured.rpo_borrowed_from})" if measured.rpo_borrowed_from else ""


def _format_duration(length: timedelta | None) -> str:
    if length is None:
        return "unknown"
    seconds = length.total_seconds()
    if seconds < 120:
        return f"{seconds:.1f} s" if seconds % 1 else f"{seconds:.0f} s"
    minutes = seconds / 60
    return f"{minutes:.1f} min".replace(".0 ", " ") if minutes < 120 else f"{minutes / 60:.1f} h".replace(".0 ", " ")
