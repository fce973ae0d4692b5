"""Write a drill's report for people: what was promised, what was measured, what is wrong and what to do about it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime, timedelta
from enum import Enum
from typing import Any

from tiering.model.recovery import DrillReport, Measured
from tiering.model.text import markdown

ACTIONS = {
    "missing_backup": "Run the store's backup now, and find out why the scheduled one is not there: `tiering backups`.",
    "stale_backup": "Look at the schedule and the last runs of the backup's deployment; run it now.",
    "corrupt_backup": "Run a full backup now. Compare the bucket's versions of the object; look for who changed it.",
    "wrong_key": "Fetch the key from its escrow (docs/runbooks/lost-key.md) before the backups are needed.",
    "failed_verification": "Keep everything as it is, and look at the restored server's log of this run.",
    "restore_failed": "Read the defect's text: it names the step. Repeat by hand with `tiering restore`.",
    "unavailable": "Run the drill again; if the bucket stays away, see docs/runbooks/lost-region.md.",
    "log_gap": "Take a full backup now: moments behind the gap cannot be brought back. Why was the log not shipped?",
    "no_recovery_point": "The stores' logs do not reach a common moment: look at `tiering backups` for gaps.",
    "no_common_point": "Heartbeats differ between stores: is `tiering heartbeat` running once, for all stores?",
    "broken_chain": "Rows of the past were changed or lost: compare an older recovery point, find who wrote.",
    "overshoot": "A restore ended after its moment: check clocks and the store's target handling.",
    "undershoot": "A restore ended too early: part of the log is missing. Check the log's shipping.",
    "other_history": "An older point is of another history: was there a restore in between? Take a full backup.",
    "missing_extension": "Install the extension on the recovery servers, or note that it was dropped on purpose.",
    "lost_role": "Roles are missing after a restore: check that the whole server is backed up, not one database.",
    "lost_grant": "Rights are missing after a restore: applications would be refused.",
    "lost_table": "A table or view is not in the backup.",
    "lost_index": "An index is not there: queries would be slow. Check the backup's verification.",
    "lost_collection": "A collection is not in the backup.",
    "ttl_deletion": "Drop the expiring index, or restore with expiry switched off: it deletes what was restored.",
    "empty_redis": "The snapshot loads as nothing: check that it is started without the append-only file.",
    "wrong_slot_map": "Slots of the snapshot and of the restored cluster differ: take a new snapshot set.",
    "slow_probe": "Queries of the restored copy are too slow: larger servers, or warm them.",
    "wrong_region": "Correct the address in that region's .env file: a failover would not reach that region.",
    "copy_silent": "Start the server there, or correct its address in that region's .env file.",
    "copy_unfit": "Do what the defect's text says: until then a failover is refused.",
    "copy_stands_still": "It runs and gets nothing: read its log. A PostgreSQL whose slot is gone is copied anew.",
    "object_missing": "Run `tiering mirror --once`, and find out why the mirror did not bring it.",
    "object_differs": "See which of the two is right (`tiering fsck`); a wrong one is copied anew once it is deleted.",
    "no_mirror": "Create the bucket there; `tiering mirror` fills it.",
    "no_guard": "Run `tiering guard` in the primary region, as a service.",
    "guard_silent": "The primary region's guard does not run, or does not reach the witness: read its log.",
    "witness_unwritable": "Nobody could take over: check address, keys and rights of the witness's bucket.",
    "failover_failed": "Read the defect's text: it names the step that people would have stood before.",
}
"""Defect → what to do next."""

_ANY_ACTION = "Read the defect's text and look at the run's log."


def title_of(report: DrillReport) -> str:
    """Say the result in one line."""
    result = "passed" if report.passed else "FAILED"
    return f"Drill {f'tier {report.tier}, ' if report.tier else ''}{report.incident}: {result}"


def summary_of(report: DrillReport) -> str:
    """Say the result in a few lines of plain text, for notifications."""
    lines = [title_of(report)]
    lines += [
        f"{measured.component}: {_light(measured)}; RTO {_span(measured.rto)} of {_span(measured.rto_objective)}, "
        f"RPO {_span(measured.rpo)} of {_span(measured.rpo_objective)}"
        for measured in report.measured
    ]
    lines += [f"DEFECT {defect.code}: {defect.subject}: {defect.text}" for defect in report.defects]
    return "\n".join(lines)


def markdown_of(report: DrillReport, notifications: Sequence[tuple[str, str]] = (), evidence: str = "") -> str:
    """Write the page that a manager reads. `notifications`: (channel, problem) of each."""
    took = (report.ended_at - report.began_at).total_seconds()
    lines = [f"# {title_of(report)}", ""]
    bad = "**Do not rely on this recovery before it is repaired.**"
    lines += ["Everything came back in time." if report.passed else bad, ""]
    lines += [
        f"{report.recovery.capitalize()} recovery: {report.scope}. Begun {_at(report.began_at)}, {took:.0f} s in all.",
        "",
        "| component | result | RTO measured | promised | RPO measured | promised |",
        "|---|---|---|---|---|---|",
    ]
    lines += [
        f"| {measured.component} | {_light(measured)} | {_span(measured.rto)} | {_span(measured.rto_objective)} "
        f"| {_span(measured.rpo)} | {_span(measured.rpo_objective)} |"
        for measured in report.measured
    ]
    lines += ["", "## Defects" if report.defects else "No defects.", ""]
    lines += [f"- **{defect.code}** ({markdown(defect.subject)}): {markdown(defect.text)}" for defect in report.defects]
    lines += ["", "## Next actions", "", *(f"1. {action}" for action in actions_of(report)), ""]
    lines += ["## What was brought back", ""]
    lines += [f"- {point.pick}: {_at(point.at)}" for point in report.points]
    if report.common_seq:
        lines.append(f"- all stores agree up to heartbeat {report.common_seq:,}")
    lines += [f"- {markdown(note)}" for note in report.notes]
    lines += ["", "## What was asked", ""]
    lines += [f"- {measured.component}: {markdown(measured.text)}" for measured in report.measured]
    lines += ["", "## Where the time went", "", "| phase | of | seconds |", "|---|---|---|"]
    lines += [f"| {phase.name} | {markdown(phase.subject)} | {phase.seconds:.1f} |" for phase in report.phases]
    if notifications:
        lines += ["", "## Who was told", ""]
        lines += [
            f"- {channel}: {'NOT REACHED: ' + markdown(problem) if problem else 'told'}"
            for channel, problem in notifications
        ]
    if evidence:
        lines += ["", f"Signed evidence: `{evidence}` (`tiering evidence verify`)."]
    return "\n".join(lines) + "\n"


def actions_of(report: DrillReport) -> list[str]:
    """List what to do next, each thing once."""
    actions = [ACTIONS.get(defect.code, _ANY_ACTION) for defect in report.defects]
    for measured in report.measured:
        if measured.rto is not None and measured.rto > measured.rto_objective:
            actions.append(
                f"{measured.component} took too long: see where the time went; larger servers, or smaller backups."
            )
        if measured.rpo is not None and measured.rpo > measured.rpo_objective:
            actions.append(f"{measured.component} lost more than promised: back up or ship its log more often.")
        if not measured.is_recovered and not report.defects:
            actions.append(f"{measured.component} did not come back.")
    return list(dict.fromkeys(actions)) or ["None. The next drill comes by its schedule."]


def codes_of(report: DrillReport) -> tuple[str, ...]:
    """List why a drill failed, in codes: its defects, and the objectives that were missed."""
    missed = []
    for measured in report.measured:
        missed += ["rto_missed"] if measured.rto is not None and measured.rto > measured.rto_objective else []
        missed += ["rpo_missed"] if measured.rpo is not None and measured.rpo > measured.rpo_objective else []
        missed += ["not_recovered"] if not measured.is_recovered else []
    return tuple(dict.fromkeys([*(defect.code for defect in report.defects), *missed]))


def document_of(report: DrillReport) -> dict[str, Any]:
    """Turn a report into JSON, with its verdict: what evidence signs."""
    plain: dict[str, Any] = _plain(asdict(report))
    return plain | {"passed": report.passed, "failed_by": list(codes_of(report))}


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, datetime):
        return value.isoformat()
    return value.value if isinstance(value, Enum) else value


def _light(measured: Measured) -> str:
    if measured.is_met:
        return "GREEN: met"
    if not measured.is_recovered:
        return "RED: not recovered"
    return "RED: too late" if measured.rto is None or measured.rto > measured.rto_objective else "RED: too much lost"


def _span(length: timedelta | None) -> str:
    if length is None:
        return "unknown"
    seconds = length.total_seconds()
    if seconds < 120:
        return f"{seconds:.1f} s" if seconds % 1 else f"{seconds:.0f} s"
    minutes = seconds / 60
    return f"{minutes:.1f} min".replace(".0 ", " ") if minutes < 120 else f"{minutes / 60:.1f} h".replace(".0 ", " ")


def _at(instant: datetime) -> str:
    return f"{instant:%Y-%m-%d %H:%M:%S}Z"
