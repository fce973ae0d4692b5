"""Selecting the parent of an incremental PostgreSQL backup."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.backup.plan.histories import at_hour
from tiering import errors
from tiering.backup.plan.incremental import select_parent
from tiering.model.backup import Backup, BackupKind, BackupState, CatalogueEntry, StoreName

FACTS = {"server_version": 180001, "summarize_wal": "on", "data_checksums": "on"}


def entry(name: str, ends: str, state: BackupState = BackupState.PROVEN, **changes: object) -> CatalogueEntry:
    facts = {"timeline": 1, "data_checksums": "on"}
    full = Backup(
        name, StoreName.POSTGRESQL, "main", BackupKind.FULL, None, "77", at_hour(1), at_hour(2), "0/1", ends, (), facts
    )
    return CatalogueEntry(replace(full, **changes), state)


ENTRIES = [
    entry("old", "0/FF"),
    entry("newest", "1/0"),
    entry("failed", "2/0", BackupState.FAILED),
    entry("increment", "3/0", kind=BackupKind.INCREMENTAL),
    entry("another server", "4/0", incarnation="78"),
    entry("another timeline", "5/0", facts={"timeline": 2, "data_checksums": "on"}),
    entry("before checksums", "6/0", facts={"timeline": 1, "data_checksums": "off"}),
]


def test_parent_is_the_newest_full_backup_of_the_same_history() -> None:
    found = select_parent(ENTRIES, "main", "77", 1, FACTS)
    assert found
    assert found.backup_id == "newest"


def test_no_parent_means_a_full_backup_is_due() -> None:
    assert select_parent(ENTRIES, "main", "77", 3, FACTS) is None
    assert select_parent([], "main", "77", 1, FACTS) is None


def test_server_without_wal_summaries_gets_a_remedy() -> None:
    with pytest.raises(
        errors.Unsupported, match=r"PostgreSQL 16 has no incremental .* added in 17.* HINT: Remove `incremental`"
    ):
        select_parent(ENTRIES, "main", "77", 1, FACTS | {"server_version": 160004, "summarize_wal": "off"})
    with pytest.raises(errors.PermanentError, match=r"summarize_wal, which is off.*ALTER SYSTEM SET"):
        select_parent(ENTRIES, "main", "77", 1, FACTS | {"summarize_wal": "off"})
