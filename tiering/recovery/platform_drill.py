"""Test the recovery of the application's own MongoDB server (`TIERING_PLATFORM_URL`) during a recovery test.

Tiering writes no heartbeat records to that server, and recovers it independently of the other databases. The server is
therefore restored to the latest point in its own backups. Its data loss (RPO) is measured as the age of the last oplog
entry that the restore applied. This works even for an idle replica set, which writes an oplog entry every ten seconds.
"""

from __future__ import annotations

from datetime import datetime
from typing import cast

from tiering import errors
from tiering.backup import RestoredStore, StoreBackups, compare_with_source
from tiering.model.recovery import PLATFORM_COMPONENT, Window
from tiering.model.text import TimeStyle, format_time, plural
from tiering.recovery.run import DrillRun


def drill_platform(run: DrillRun, backups: StoreBackups, window: Window) -> None:
    """Restore and verify the application's MongoDB, and record its RTO and RPO measurements in `run`.

    A failure is recorded as a defect.
    """
    with run.phase("restore", backups.subject), backups.restore_to_scratch(window.ends) as copy:
        for defect in backups.check(copy):
            run.add_defect(defect.code, defect.subject, defect.text)
        databases = _verify_databases(backups, copy)
        reached_at = cast("datetime | None", copy.facts["written_at"]) or copy.at
        run.platform_reached_at = reached_at
        text = f"{databases}, as of {format_time(reached_at, TimeStyle.SECOND)}"
        run.answered[PLATFORM_COMPONENT] = (run.elapsed(), [text])

        remarks = ["only its latest point was restored, and trimmed documents were not recalled", *copy.remarks]
        if window.moments:
            remarks.append("it has no PITR, so its RPO is the age of its last backup")
        run.notes += [f"{backups.subject}: {remark}" for remark in remarks]


def _verify_databases(backups: StoreBackups, copy: RestoredStore) -> str:
    """Check a restore against the document counts recorded with its backup, and return a summary."""
    counts = cast("dict[str, int]", copy.facts["backup_counts"])
    compare_with_source(backups.catalogue.vault, backups.catalogue.entry(copy.backup_id).backup, counts, "document")
    documents = cast(int, copy.facts["documents"])
    if not documents:
        hint = "Check that TIERING_PLATFORM_URL is correct, and that its user may read the application's databases."
        raise errors.VerificationError("verify", backups.subject, "the restored server has no documents", hint)
    databases = sorted({namespace.partition(".")[0] for namespace in counts})
    return f"{plural(documents, 'document')}, from a backup of {', '.join(databases) or 'no database'}"
