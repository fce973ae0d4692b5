"""Which MongoDB backups a recovery uses, decided from the catalogue alone."""

from base64 import b64encode
from datetime import UTC, datetime

import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tiering import errors
from tiering.backup.catalogue import Catalogue, new_backup_id
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.mongo.timelines import read_timelines
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import Backup, BackupKind, StoreName
from tiering.recovery.recover import plan_recovery

AT = datetime(2026, 1, 1, tzinfo=UTC)
FULL = BackupKind.FULL


@pytest.fixture
def catalogue(tmp_path):
    return Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(SecretStr(b64encode(b"k" * 32).decode()))))


def test_corrupt_record_does_not_hide_the_timeline_of_an_intact_backup(catalogue):
    facts = {"ends_wall": AT.isoformat()}
    backup_id = new_backup_id(FULL, AT)
    catalogue.publish(Backup(backup_id, StoreName.MONGODB, "main", FULL, None, "a", AT, AT, "1,1", "1,1", (), facts))
    catalogue.vault.put(f"catalogue/mongodb/main/{new_backup_id(FULL, AT)}/UPLOADED", b"corrupt")
    assert [timeline.name for timeline in read_timelines(catalogue, "main").all] == ["a"]


def test_destination_must_name_its_source_if_the_store_has_two(catalogue):
    sources = [MongoBackups(catalogue, "hot"), MongoBackups(catalogue, "warm")]
    with pytest.raises(errors.BadArgument, match="mongodb/hot, mongodb/warm"):
        plan_recovery(sources, "latest", {"mongodb": "mongodb://unused.invalid"})
