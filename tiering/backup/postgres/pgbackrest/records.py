"""Add the backups that pgBackRest has taken to Tiering's own list of backups (the catalogue).

Test restores, the daily cleanup and the monitor find backups through that list.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import override

from tiering.backup.catalogue import Catalogue
from tiering.backup.past.vault import PastVault
from tiering.backup.plan.external_configuration import ExternalConfiguration
from tiering.backup.plan.pgbackrest import parse_backups
from tiering.backup.postgres.external_configuration import save_configuration
from tiering.backup.stores.postgres.pgbackrest import PgBackRest
from tiering.errors import NotFound
from tiering.model.backup import Backup, BackupState, CatalogueEntry, StoreName

STORE = StoreName.POSTGRESQL
_HINT = "Run `tiering backup postgresql`."


def repository_of(backup: Backup) -> PgBackRest:
    """Return a client for the pgBackRest stanza and repository in which a backup is stored."""
    return PgBackRest(str(backup.facts["stanza"]), int(str(backup.facts["repo"])))


def record_backups(
    catalogue: Catalogue,
    source: str,
    repository: PgBackRest,
    server_facts: Mapping[str, object],
    configuration: ExternalConfiguration,
    now: datetime,
    add_inventory: Callable[[Backup], Backup],
) -> list[Backup]:
    """Synchronize Tiering's catalogue with a pgBackRest repository, and return its backups, oldest first.

    New backups are recorded, and the records of expired backups are removed. Table sizes, which a test restore uses to
    check completeness, are saved only for the newest backup, because the tables may have changed since the older
    backups.

    Raises:
        NotFound: The stanza has no backup. No record is removed then, because the repository may be the wrong one.
    """
    info = repository.read_info()
    backups = parse_backups(info, source, {**server_facts, "recorded_at": now.isoformat()})
    if not backups:
        raise NotFound(
            "follow",
            str(repository),
            "the pgBackRest repository has no online backup of this cluster",
            "Run `pgbackrest backup`.",
        )
    listed_by_id = {listed.backup_id: listed for listed in catalogue.list_backups(STORE, source)}
    for index, backup in enumerate(backups):
        if backup.backup_id not in listed_by_id:
            backups[index] = save_configuration(catalogue.vault, backup, configuration)
            if index == len(backups) - 1:
                backups[index] = add_inventory(backups[index])
            catalogue.publish(backups[index])

    # The labels include those of the stanza's former clusters, which `backups` omits but the repository still has.
    labels = {item["label"] for item in info["backup"]}
    for entry in _read_records(catalogue, source):
        if repository_of(entry.backup) == repository and entry.backup.facts["label"] not in labels:
            catalogue.mark_removed(listed_by_id[entry.backup.backup_id], "pgBackRest has expired it", now)
    return backups


@dataclass(frozen=True)
class RepositoryCatalogue(Catalogue):
    """A catalogue that lists backups directly from pgBackRest, and adds the check states that Tiering recorded.

    A restore cannot rely on Tiering's records alone. The backups are listed without parents, because pgBackRest
    restores a whole chain in one step.
    """

    records: Catalogue = field(kw_only=True)
    source: str = field(kw_only=True)

    @override
    def all_entries(self, store: StoreName | None = None, source: str | None = None) -> list[CatalogueEntry]:
        return list(self._repository_entries)

    @override
    def newest_first(self, store: StoreName | None = None, source: str | None = None) -> Iterator[CatalogueEntry]:
        return reversed(self._repository_entries)

    @override
    def incarnations(self, store: StoreName, source: str) -> list[str]:
        return []

    @cached_property
    def _repository_entries(self) -> list[CatalogueEntry]:
        recorded = {entry.backup.backup_id: entry for entry in _read_records(self.records, self.source)}
        if not recorded:
            self.records.entries(STORE, self.source)  # raises if the key is the reason
            raise NotFound(
                "find", f"{STORE}/{self.source}", "Tiering has not recorded any pgBackRest backup yet", _HINT
            )
        newest = max((entry.backup for entry in recorded.values()), key=lambda backup: backup.recorded_at)
        repository = repository_of(newest)

        entries: dict[str, CatalogueEntry] = {}
        for backup in parse_backups(repository.read_info(), self.source, newest.facts):
            if isinstance(self.vault, PastVault) and backup.ended_at > self.vault.at:
                continue
            system_id = str(backup.facts["system_id"])
            if system_id != newest.facts["system_id"]:
                cause = (
                    f"the repository contains cluster {system_id}, but the backups that Tiering has recorded are of "
                    f"cluster {newest.facts['system_id']}"
                )
                raise NotFound(
                    "read pgBackRest's",
                    str(repository),
                    cause,
                    "A major upgrade of PostgreSQL changes the cluster ID. If you have upgraded, take a new backup. "
                    f"{_HINT}",
                )
            entry = recorded.get(backup.backup_id) or CatalogueEntry(backup, BackupState.UPLOADED)
            parent = entries.get(backup.parent_id or "")
            # The parent is omitted below, so an untested backup has to inherit its parent's failure here.
            if parent and parent.state is BackupState.FAILED and entry.state is BackupState.UPLOADED:
                entry = replace(entry, state=parent.state, problem=parent.problem)
            whole_backup = replace(entry.backup, incarnation=system_id, parent_id=None)
            entries[backup.backup_id] = replace(entry, backup=whole_backup)
        return list(entries.values())


def _read_records(catalogue: Catalogue, source: str) -> list[CatalogueEntry]:
    return [
        entry for entry in catalogue.all_entries(STORE, source) if entry.backup.is_pgbackrest and entry.backup.facts
    ]
