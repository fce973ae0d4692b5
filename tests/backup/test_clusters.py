"""Backups of two PostgreSQL clusters in one vault: each can be restored, and `latest` does not change cluster."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import (
    DATABASE,
    KEY,
    SOURCE,
    ArchivedPostgres,
    drop_spare_databases,
    open_world,
    query,
)
from tiering import errors
from tiering.backup import api
from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import RestoreRequest, StoreBackups
from tiering.backup.postgres.wal.fetch import fetch_wal_file
from tiering.backup.stores.postgres.wal import WalServer, read_header, segment_name
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import lsn_number
from tiering.recovery.recover import plan_recovery

pytestmark = pytest.mark.slow

PRODUCTION = set(range(5))
STAGING = {100}


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[ArchivedPostgres, ArchivedPostgres]]:
    directory = Path(tempfile.mkdtemp(prefix="tiering-two-"))
    for name in ("", "bucket", "production", "staging"):
        (directory / name).mkdir(exist_ok=True)
        (directory / name).chmod(0o711)
    bucket = DirectoryObjects(directory / "bucket")
    with open_world(directory / "production", bucket) as first, open_world(directory / "staging", bucket) as second:
        drop_spare_databases(first.stack)
        drop_spare_databases(second.stack)
        yield first, second
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def worlds(
    servers: tuple[ArchivedPostgres, ArchivedPostgres], tmp_path: Path
) -> tuple[ArchivedPostgres, ArchivedPostgres]:
    """Both servers, with a new vault."""
    for world in servers:
        world.catalogue = Catalogue(Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(KEY)))
        WalServer(world.url).drop_slot("tiering")
        world.execute("DELETE FROM entries")
    servers[1].insert(100, 1)
    return servers


def rows(
    world: ArchivedPostgres, to: str = "latest", backup_id: str | None = None, backups: StoreBackups | None = None
) -> set:
    with world.scratch.directory() as private:
        request = RestoreRequest(to, str(private / "data"), datetime.now(UTC), backup_id=backup_id)
        (backups or world.backups).restore(request)
        with world.scratch.start(private / "data", "tiering") as server:
            return {row for (row,) in query(server.url(DATABASE).get_secret_value(), "SELECT id FROM entries")}


def test_one_backup_of_a_staging_cluster_hides_nothing(worlds: tuple[ArchivedPostgres, ArchivedPostgres]) -> None:
    production, staging = worlds
    with production.streaming() as receiver:
        own = production.backup()
        before = production.insert(0, 2)
        stray = staging.backup()
        production.insert(2, 3)
        production.await_stored(receiver)

    assert rows(production) == PRODUCTION
    assert rows(production, before[0].at.isoformat()) == {0}
    assert rows(production, backup_id=own.backup_id) == PRODUCTION
    assert rows(production, backup_id=stray.backup_id) == STAGING
    assert production.backups.newest_entry().backup == own
    with production.backups.restore_to_scratch(production.backups.window().ends) as drilled:
        assert drilled.backup_id == own.backup_id

    entries = production.catalogue.all_entries()
    [archive] = api.describe_archives(production.catalogue, entries, None)
    assert [archive.clusters.state_of(cluster) for cluster in archive.clusters.all] == ["primary", "stray"]
    assert not api.find_log_gaps(production.catalogue, entries, [archive])
    for world, backup in ((production, own), (staging, stray)):
        path = world.data / "pg_wal" / "RECOVERYXLOG"
        assert fetch_wal_file(world.catalogue, SOURCE, segment_name(1, lsn_number(backup.begins), 16 << 20), path)
        assert read_header(path.read_bytes(), "fetched").system_id == backup.incarnation


def test_latest_is_refused_until_a_newer_cluster_is_named_or_confirmed(
    worlds: tuple[ArchivedPostgres, ArchivedPostgres], tmp_path: Path
) -> None:
    production, newcomer = worlds
    with production.streaming() as receiver:
        old = production.backup()
        entries = production.insert(0, 5)
        production.await_stored(receiver)
    with newcomer.streaming() as receiver:
        newcomer.await_stored(receiver)
        with pytest.raises(errors.NotFound, match=r"\(no backup\)"):
            rows(production)
        new = newcomer.backup()
        [later] = newcomer.insert(101, 1)
        newcomer.await_stored(receiver)
    backups = production.backups
    into = {"postgresql": str(tmp_path / "data")}

    listed = rf"(?s)cluster {old.incarnation} \(PostgreSQL.*cluster {new.incarnation} \(PostgreSQL.*--cluster"
    with pytest.raises(errors.NotFound, match=listed):
        rows(production)
    for to in ("latest", later.at.isoformat()):
        with pytest.raises(errors.NotFound, match=listed):
            plan_recovery([backups], to, into)
    with pytest.raises(errors.NotFound, match=f"no cluster 17: cluster {old.incarnation}"):
        plan_recovery([backups], "latest", into, cluster="17")
    assert rows(production, later.at.isoformat()) == {100, 101}
    assert rows(production, backups=replace(backups, cluster=old.incarnation)) == PRODUCTION
    assert plan_recovery([backups], "latest", into, cluster=old.incarnation).steps[0].backup_id == old.backup_id

    backups.make_primary(newcomer.url)
    assert rows(production) == {100, 101}
    assert plan_recovery([backups], entries[2].at.isoformat(), into).steps[0].cluster == old.incarnation
    assert rows(production, entries[2].at.isoformat()) == {0, 1, 2}
