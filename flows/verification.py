"""Run test restores as a scheduled Prefect flow, to check that the backups can really be restored.

A test restore can take hours, so it does not use the work queue that is reserved for `flows.backup`.
"""

from __future__ import annotations

import tasks.backup
from flows.backup import mirror_catalogue
from flows.runs import conclude_run, flow, name_run, run_now
from tasks.stages import after, results_of, run_stage
from tiering.model.backup import StoreName
from tiering.model.results import BackupResult
from tiering.model.text import plural


@flow(name="test-restore", flow_run_name=name_run)
def test_restore(store: StoreName, source: str | None = None) -> BackupResult:  # noqa: PT028 - a flow, not a test
    """Verify the newest backup of each type by a test restore. Backups that have already passed are skipped.

    Args:
        store: The data store whose backups to test.
        source: Test only the backups of this server (main, hot or warm). The default is every server.
    """
    now = run_now(None)
    listed = run_stage(tasks.backup.list_sources, store, source)
    sources = listed.result
    proven = []
    problems: dict[str, str] = {}
    # One at a time, for the disk space. Each chooses its backup when it starts, which may be hours from now.
    for kind in tasks.backup.list_kinds(store):
        restored = [after(listed).attempt(tasks.backup.test_restore_newest, name, store, kind, now) for name in sources]
        problems = tasks.backup.report_failures(store, sources, restored) | problems
        proven += [entry for entry in results_of(restored) if entry]
    remarks = mirror_catalogue()
    if not proven and not problems:
        return conclude_run(BackupResult(tasks.backup.NOTHING_TO_TEST), "Skipped")
    tasks.backup.show_backups(proven)
    summary = "; ".join([f"{plural(len(proven), 'backup')} of {store} verified by a test restore", *remarks])
    return conclude_run(BackupResult(summary, len(proven), problems, proven=tuple(proven)))
