"""Decide what an increment of PostgreSQL rests on, and what there is instead where it cannot be."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tiering.errors import PermanentError, Unsupported
from tiering.model.backup import Backup, BackupKind, BackupState, CatalogueEntry, lsn_number

FIRST_WITH_INCREMENTS = 17


def parent_of_increment(
    entries: Iterable[CatalogueEntry], source: str, system_id: str, timeline: int, facts: Mapping[str, object]
) -> Backup | None:
    """Choose the newest full backup of this very history; None: there is none yet, so that a full one is due.

    `facts` are as `WalServer.facts` tells them.

    Raises:
        Unsupported: the server is too old for increments.
        PermanentError: it keeps no summaries of its log.
    """
    major = int(str(facts["server_version"])) // 10_000
    if major < FIRST_WITH_INCREMENTS:
        cause = f"PostgreSQL {major} has no incremental backups, which came with {FIRST_WITH_INCREMENTS}"
        hint = "Full backups and the log bring back every moment. Take `incremental` out of the policy file."
        raise Unsupported("back up", source, cause, hint)
    if facts["summarize_wal"] != "on":
        hint = "ALTER SYSTEM SET summarize_wal = on; SELECT pg_reload_conf(); then take a full backup."
        raise PermanentError("back up", source, "an increment needs summarize_wal, which is off", hint)

    def fits(entry: CatalogueEntry) -> bool:
        full = entry.backup
        return (
            entry.state is not BackupState.FAILED
            and full.kind is BackupKind.FULL
            and full.incarnation == system_id
            and full.facts.get("timeline") == timeline
            and full.facts.get("data_checksums") == facts["data_checksums"]
        )

    fulls = [entry.backup for entry in entries if fits(entry)]
    return max(fulls, key=lambda full: lsn_number(full.ends), default=None)
