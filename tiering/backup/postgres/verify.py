"""Prove a backup of PostgreSQL: read every byte of it, restore it, start a server on it, and look into every relation.

VERIFIED says that what is stored is what was backed up; PROVEN, that a server ran on it and its data was whole. A check
that fails marks the backup FAILED and raises: retention then counts on others.

Does not: choose what is proven when (`policy/backups.py`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import datetime

from tiering.backup.catalogue import Catalogue, Progress
from tiering.backup.plan.wal import Target, TargetKind
from tiering.backup.postgres.restore import RestoredDirectory, restore, verify_backup
from tiering.backup.postgres.wal.archive import LogArchive, segment_bytes_of
from tiering.backup.stores.postgres.inspect import Findings, inspect, reached
from tiering.backup.stores.postgres.programs import PgTools
from tiering.errors import VerificationError
from tiering.model.backup import Backup, BackupState, lsn_number, lsn_text
from tiering.stores.servers.scratch import ScratchPostgres, ScratchServer


def verify(catalogue: Catalogue, backup: Backup, now: datetime) -> None:
    """Read every stored byte of a backup and of the log that it needs; mark it VERIFIED.

    Raises:
        CorruptCopy, NotFound: what is wrong; the backup is marked FAILED.
        KeyMissing: nothing can be said, and nothing is marked.
    """
    with catalogue.checking(backup, BackupState.VERIFIED, now) as noted:
        verify_backup(catalogue, backup)
        segment_bytes = segment_bytes_of(backup)
        timeline = int(str(backup.facts["timeline"]))
        archive = LogArchive(catalogue, backup.source, backup.incarnation, segment_bytes, timeline)
        begins = lsn_number(backup.begins) - lsn_number(backup.begins) % segment_bytes
        if (reach := archive.covered_until(begins)) < lsn_number(backup.ends):
            cause = f"the log it needs ends at {lsn_text(reach)}, before {backup.ends}"
            raise VerificationError("verify", backup.backup_id, cause, "Take a new full backup.")
        for start in range(begins, lsn_number(backup.ends), segment_bytes):
            archive.segment(start)
        noted.update(bytes=backup.size_bytes)


def prove(
    catalogue: Catalogue,
    backup: Backup,
    now: datetime,
    tools: PgTools,
    scratch: ScratchPostgres,
    progress: Progress = lambda *_: None,
) -> Mapping[str, object]:
    """Restore a backup, with every link that it rests on, into a scratch server, and replay the log to its end.

    Everything is checked there, and the backup marked PROVEN.

    Returns: what was found, as it is kept in the catalogue.

    Raises:
        VerificationError, NotFound: what is wrong; the backup is marked FAILED.
        TransientError, KeyMissing: nothing can be said, and nothing is marked.
    """
    timeline = int(str(backup.facts["timeline"]))
    its_end = Target(TargetKind.LSN, None, backup.ends, inclusive=False, timeline=timeline)
    with catalogue.checking(backup, BackupState.PROVEN, now) as noted, scratch.directory() as private:
        began = time.monotonic()
        tools = tools.of_version(int(str(backup.facts["server_version"])), backup.backup_id)
        restored = restore(
            catalogue, its_end, private / "data", backup.source, tools, incarnation=backup.incarnation,
            backup_id=backup.backup_id, progress=progress,
        )  # fmt: skip
        noted.update(moment=str(restored.moment), links=[link.backup_id for link in restored.moment.links])
        noted["restore_seconds"] = round(time.monotonic() - began, 3)
        began = time.monotonic()
        with scratch.start(restored.directory, str(backup.facts["superuser"])) as server:
            noted["start_seconds"] = round(time.monotonic() - began, 3)
            noted.update(_inspect(restored, server, backup).facts())
        if backup.facts.get("data_checksums") == "on":
            tools.check_pages(restored.directory)
    return noted


def check_reached(restored: RestoredDirectory, server: ScratchServer) -> None:
    """Hold what a server replayed to what was wanted.

    Why: pg_ctl says success while a recovery may still end early.

    Raises:
        VerificationError: it stopped elsewhere.
    """
    moment, (replayed, system_id) = restored.moment, reached(server.url())
    is_short = replayed <= moment.stop
    is_far = bool(moment.beyond) and replayed > moment.beyond
    if is_short or is_far or system_id != moment.links[-1].incarnation:
        cause = f"it recovered to {lsn_text(replayed)} of system {system_id}, wanted was {moment}"
        raise VerificationError("restore", str(restored.directory), cause, "Do not use it.")


def _inspect(restored: RestoredDirectory, server: ScratchServer, backup: Backup) -> Findings:
    check_reached(restored, server)
    findings = inspect(server.url, dict(backup.facts))
    if findings.problems:
        cause = "; ".join(findings.problems[:5])
        raise VerificationError("prove", backup.backup_id, cause, "Keep it for a look; prove an older one.")
    return findings
