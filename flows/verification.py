"""Test restores on their own schedule. They take hours, so they stay out of the work queue of `flows.backup`."""

from __future__ import annotations

from prefect import flow

import tasks.backup
from flows.backup import mirror_catalogue
from flows.runs import conclude_run, inherits_parameters, name_run, run_now
from tiering.model.backup import StoreName
from tiering.model.results import BackupResult
from tiering.model.text import plural


@inherits_parameters
@flow(name="test-restore", flow_run_name=name_run)
def test_restore(store: StoreName, source: str | None = None) -> BackupResult:  # noqa: PT028 - a flow, not a test
    """Verify a store's newest backup of each kind by a test restore, unless it has passed one.

    Args:
        store: the store whose backups to restore.
        source: only those of this server: main, hot or warm. Default: each server of the store.
    """
    now = run_now(None)
    sources = tasks.backup.list_sources(store, source)
    proven = []
    problems: dict[str, str] = {}
    # One at a time, for the disk space. Each chooses its backup when it starts, which may be hours from now.
    for kind in tasks.backup.list_kinds(store):
        states = [tasks.backup.test_restore_newest(server, store, kind, now, return_state=True) for server in sources]
        problems = tasks.backup.report_failures(store, sources, states) | problems
        proven += [entry for state in states if state.is_completed() and (entry := state.result())]
    remarks = mirror_catalogue()
    if not proven and not problems:
        return conclude_run(BackupResult(tasks.backup.NOTHING_TO_TEST), "Skipped")
    tasks.backup.show_backups(proven)
    summary = "; ".join([f"{plural(len(proven), 'backup')} of {store} verified by a test restore", *remarks])
    return conclude_run(BackupResult(summary, len(proven), problems, proven=tuple(proven)))
