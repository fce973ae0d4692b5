"""Backups of other PostgreSQL major versions, using the programs from their packages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import psycopg2
import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.servers.older_postgres import MAJORS, older_postgres
from tests.support.servers.stock_postgres import NEEDS_19, find_fetched, on_path
from tests.support.setups.postgres_backup import KEY, MEMORY, ArchivedPostgres
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.plan.wal import RecoveryTarget, TargetKind, parse_target
from tiering.backup.stores.postgres.programs import find_programs
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.model.backup import BackupKind, BackupState

pytestmark = pytest.mark.slow


def world_of(url: Callable[[str], str], bucket: Path) -> ArchivedPostgres:
    catalogue = Catalogue(Vault(DirectoryObjects(bucket), Keyring(KEY)))
    scratch = LocalScratchPostgres(MEMORY, find_programs=find_programs)
    return ArchivedPostgres(SimpleNamespace(postgres=SimpleNamespace(url=url, bin=None)), catalogue, scratch)


@pytest.fixture(scope="module", params=[*MAJORS, pytest.param(19, marks=NEEDS_19)])
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ArchivedPostgres]:
    with on_path(find_fetched(request.param)), older_postgres(request.param, MEMORY) as url:
        found = world_of(url, tmp_path_factory.mktemp("bucket"))
        found.execute("CREATE TABLE entries (id bigint PRIMARY KEY, made timestamptz DEFAULT clock_timestamp())")
        found.execute("CREATE TABLE parted (id bigint PRIMARY KEY) PARTITION BY RANGE (id)")
        found.execute("CREATE TABLE part PARTITION OF parted DEFAULT")
        yield found


def test_a_backup_is_proven_and_restored_to_the_row(world: ArchivedPostgres) -> None:
    with world.streaming() as receiver:
        world.insert(0, 10)
        backup = world.backup()
        entries = world.insert(10, 10)
        world.await_stored(receiver)
    details = world.backups.prove(backup, datetime.now(UTC))
    assert details["links"] == [backup.backup_id]
    assert world.rows_at(RecoveryTarget(TargetKind.LATEST)) == set(range(20))
    assert world.rows_at(parse_target(entries[4].at.isoformat())) == set(range(15))


def test_incremental_backup_is_refused_where_the_server_cannot_take_one(world: ArchivedPostgres) -> None:
    with pytest.raises(errors.PermanentError, match=r"added in 17|summarize_wal, which is off"):
        world.backup(BackupKind.INCREMENTAL)


def test_a_restored_directory_starts_without_the_limits_and_with_the_libraries_of_its_server(tmp_path: Path) -> None:
    """Both were configured outside the data directory. A scratch server allows 40 connections."""
    with older_postgres(15, MEMORY, "--max_connections=500", "--shared_preload_libraries=auto_explain") as url:
        world = world_of(url, tmp_path)
        world.backup()
    with world.scratch.directory() as private:
        restored = world.restore(RecoveryTarget(TargetKind.LATEST), private / "data")
        with (
            world.scratch.start(restored.directory, "tiering") as server,
            closing(psycopg2.connect(server.url().get_secret_value())) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute("SHOW shared_preload_libraries")
            assert cursor.fetchall() == [("auto_explain",)]


def test_missing_library_does_not_fail_the_backup(tmp_path: Path) -> None:
    with older_postgres(15, MEMORY) as url:
        world = world_of(url, tmp_path)
        world.execute("ALTER SYSTEM SET shared_preload_libraries = elsewhere")
        backup = world.backup()
    with pytest.raises(errors.SettingsError, match="elsewhere"):
        world.backups.prove(backup, datetime.now(UTC))
    assert world.catalogue.entry(backup.backup_id).state is BackupState.UPLOADED
