"""Only heartbeats pass for idle in a real server's WAL, wherever its pages and the archiver's batches end."""

from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest

from tests.suites.runbooks.lost import new_directory
from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import drop_spare_databases, open_world, query
from tiering.backup.postgres.wal.idle import is_upload_deferred
from tiering.backup.stores.postgres.wal import WalServer
from tiering.model.recovery import Beat
from tiering.stores.postgres.connection import Postgres
from tiering.stores.servers.heartbeat import PostgresBeats

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def world():
    with new_directory() as directory, open_world(directory, DirectoryObjects(directory / "unused")) as opened:
        drop_spare_databases(opened.stack)
        yield opened


@pytest.fixture
def beat(world):
    """Return a function that writes a heartbeat, and returns the LSN after it."""
    with closing(Postgres(world.url, "test")) as database:

        def write():
            now = datetime.now(UTC)
            PostgresBeats("test", database).append([Beat(now.isoformat(), 1, now, "0" * 64)])
            return WalServer(world.url).flush_lsn()

        yield write


@pytest.mark.parametrize("compression", ["off", "pglz"])
def test_wal_with_only_heartbeats_and_checkpoints_is_uploaded_later(world, beat, compression):
    world.execute(f"ALTER SYSTEM SET wal_compression = {compression}")
    world.execute("SELECT pg_reload_conf()")
    since = beat()
    world.execute("CHECKPOINT")
    for _ in range(30):
        ends = beat()
        assert is_upload_deferred(world.url, since)
        since = ends


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO entries VALUES (1)",
        "BEGIN; SAVEPOINT s; INSERT INTO entries VALUES (2); COMMIT",
        "CREATE TABLE other ()",
        "SELECT pg_create_restore_point('release')",
        "SELECT pg_switch_wal()",
    ],
)
def test_wal_with_any_other_change_is_uploaded_at_once(world, beat, statement):
    since = beat()
    beat()
    world.execute(statement)
    beat()
    assert not is_upload_deferred(world.url, since)


def test_the_commit_of_rows_that_were_archived_earlier_is_uploaded_at_once(world, beat):
    with closing(psycopg2.connect(world.url.get_secret_value())) as connection:
        connection.cursor().execute("INSERT INTO entries VALUES (3)")
        since = beat()
        beat()
        assert is_upload_deferred(world.url, since)
        connection.commit()
    assert not is_upload_deferred(world.url, since)


@pytest.mark.parametrize(("database", "may_wait"), [("prefect", True), ("shop", False)])
def test_only_wal_of_the_embedded_prefect_database_may_be_uploaded_later(world, beat, database, may_wait):
    world.execute(f"CREATE DATABASE {database}")
    query(world.stack.postgres.url(database), "CREATE TABLE runs (id int)")
    since = beat()
    query(world.stack.postgres.url(database), "INSERT INTO runs VALUES (1)")
    beat()
    assert is_upload_deferred(world.url, since) == may_wait
