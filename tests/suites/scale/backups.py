"""The built-in backups of PostgreSQL. They run last, and the replica gives its disk space to their restores."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.suites.scale.installation import LargeInstallation
from tests.suites.scale.tables import READINGS, select_digest
from tests.support.setups.postgres_backup import DATABASE, query
from tiering.backup.catalogue import open_catalogue
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.launch import command_of
from tiering.model.backup import BackupState, CatalogueEntry, StoreName

CUT_AT_SHARE = 0.9
CUT_SECONDS = 120
SENT_RATIO_MAX = 1.1
SENT_RATIO_FROM_BYTES = 10**9
"""In a smaller backup, the four parts in flight can be more than a tenth."""

BACK_UP = ("backup", "postgresql", "--no-prove")
PART_UPLOAD = re.compile(rb"PUT \S*/base\.\d+ ")


def take_full_backup(site: LargeInstallation) -> int:
    site.remove_replica()
    site.sql("ALTER SYSTEM SET summarize_wal = on")
    site.sql("SELECT pg_reload_conf()")
    [(total_bytes,)] = site.sql("SELECT sum(pg_database_size(oid))::bigint FROM pg_database")
    was_cut = threading.Event()

    def cut_near_the_end(request: bytes) -> str:
        if not PART_UPLOAD.match(request):
            return ""
        rows = site.sql("SELECT backup_streamed FROM pg_stat_progress_basebackup")
        if not was_cut.is_set() and all(streamed >= CUT_AT_SHARE * total_bytes for (streamed,) in rows):
            was_cut.set()
            site.proxy.cut_for(CUT_SECONDS)
        return "parts"

    site.proxy.on_request = cut_near_the_end
    with _archiving(site), site.running_program(*command_of("tiering.cli", *BACK_UP)) as process:
        site.wait_until(lambda: was_cut.is_set() or process.poll() is not None, "the object store is cut")
        if was_cut.is_set():
            time.sleep(CUT_SECONDS)  # wait_until would take the silence for a hang
    assert was_cut.is_set(), "the object store was never cut"
    backup = _newest_entry(site).backup
    ratio = site.proxy.counts()["parts"] / sum(part.stored_bytes for part in backup.objects[1:])
    print(f"         sent {ratio:.3f} × the backup's {backup.stored_bytes / 1e6:,.0f} MB", flush=True)
    assert ratio <= SENT_RATIO_MAX or backup.size_bytes < SENT_RATIO_FROM_BYTES, f"sent {ratio:.3f} × the bytes"
    return site.layout.loaded_rows


def take_incremental_backup(site: LargeInstallation) -> int:
    with _archiving(site):
        site.run_command(*BACK_UP, "--kind", "incremental")
    assert _newest_entry(site).backup.parent_id, "a full backup was taken instead"
    return site.layout.loaded_rows


def run_test_restore(site: LargeInstallation) -> int:
    site.run_command("backups", "verify", "--store", "postgresql", "--prove")
    assert _newest_entry(site).state is BackupState.PROVEN
    return site.layout.loaded_rows


def restore_to_a_time(site: LargeInstallation) -> int:
    """Restore to a moment between two of the writer's commits, and compare its rows by their commit timestamps."""
    written = f"SELECT * FROM public.{READINGS} WHERE id >= {site.layout.upcoming[0].ids.start}"
    [(target,)] = site.sql("SELECT clock_timestamp()")
    site.wait_until(lambda: site.sql(f"{written} AND pg_xact_commit_timestamp(xmin) > %s", [target]), "a later commit")
    scratch = LocalScratchPostgres(site.directory)
    with _archiving(site), scratch.directory() as directory:
        into = directory / "data"
        site.run_command("restore", "--store", "postgresql", "--to", target.isoformat(), "--into", str(into))
        with scratch.start(into, "tiering") as server:
            restored = query(server.url(DATABASE).get_secret_value(), select_digest(written))
    expected = site.sql(select_digest(f"{written} AND pg_xact_commit_timestamp(xmin) <= %s"), [target])
    assert restored == expected, f"the count and hash of the writer's rows are {restored} instead of {expected}"
    return site.layout.loaded_rows


@contextmanager
def _archiving(site: LargeInstallation) -> Iterator[None]:
    """Run the archiver, from when it has caught up. Its slot keeps the WAL between two operations."""
    [(flushed,)] = site.sql("SELECT pg_current_wal_flush_lsn()")
    caught_up = "SELECT 1 FROM pg_stat_replication WHERE application_name = 'tiering' AND flush_lsn >= %s"
    with site.running_program(*command_of("tiering.cli", "stream", "postgresql", "--no-full")) as process:
        try:
            site.wait_until(lambda: site.sql(caught_up, [flushed]) or process.poll() is not None, "the WAL is archived")
            yield
        finally:
            process.terminate()


def _newest_entry(site: LargeInstallation) -> CatalogueEntry:
    return open_catalogue(site.stores.settings()).entries(StoreName.POSTGRESQL)[-1]
