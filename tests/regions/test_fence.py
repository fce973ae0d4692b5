"""PostgreSQL's fence holds against a session's own settings, with the guide's privileges and no superuser."""

import re
import select
import threading
from contextlib import closing, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import psycopg2
import pytest
from psycopg2.extensions import POLL_READ
from psycopg2.extras import wait_select
from pydantic import SecretStr

from tests.regions.guards import config_of, lease_in, running_guard
from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_cluster import PASSWORD, postgres_cluster
from tests.support.wait import wait_until
from tiering import errors
from tiering.model.regions import FENCED, READ_ONLY
from tiering.regions.stores.fence import PostgresFence
from tiering.regions.stores.witness import PlainRecords
from tiering.stores.postgres.connection import Postgres
from tiering.stores.postgres.standby import RegionPostgres, flush_wal, read_role

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/optional/regions.md"
LIBRARIES = "session_preload_libraries"
OVERRIDES = (
    ("", "BEGIN READ WRITE"),
    ("", "SET default_transaction_read_only = off"),
    ("-c default_transaction_read_only=off -c synchronous_commit=off", "SELECT"),
    (f"-c {LIBRARIES}=", "BEGIN READ WRITE"),
)


@pytest.fixture
def cluster():
    with postgres_cluster() as members:
        for grant in re.findall(r"(GRANT .* TO) tiering;", GUIDE.read_text()):
            admin(members, f"{grant} shop")
        admin(members, f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'")
        admin(members, "CREATE TABLE orders (id serial); ALTER TABLE orders OWNER TO app")
        wait_until(lambda: not fence_of(members).fencing_obstacle(), "the end of the superuser's session")
        yield members


def admin(cluster, statement):
    return cluster.sql(cluster.primary, statement, database="shop")


def fence_of(cluster, port=None, user="shop"):
    return PostgresFence("postgresql/main", SecretStr(cluster.member_url(port or cluster.primary, user)))


def verdict(cluster):
    with closing(RegionPostgres(SecretStr(cluster.member_url(cluster.primary)), "east")) as database:
        return read_role(database)[2]


def writes(cluster, options="", first_statement="BEGIN READ WRITE", user="app"):
    with suppress(psycopg2.Error):
        with closing(psycopg2.connect(cluster.member_url(cluster.primary, user), options=options)) as connection:
            connection.autocommit = True
            connection.cursor().execute(first_statement)
            connection.cursor().execute("INSERT INTO orders DEFAULT VALUES; COMMIT")
        return True
    return False


def test_no_setting_of_a_session_gets_past_the_fence(cluster):
    admin(cluster, f"ALTER SYSTEM SET {LIBRARIES} = auto_explain, plpgsql")
    admin(cluster, "ALTER ROLE app SET default_transaction_read_only = off")
    fence = fence_of(cluster)
    assert writes(cluster)
    assert fence.weakness() is None

    fence.block_writes()

    assert [override for override in OVERRIDES if writes(cluster, *override)] == []
    assert not writes(cluster, user="admin")
    assert (verdict(cluster), fence.is_blocking()) == (FENCED, True)
    url = SecretStr(cluster.member_url(cluster.primary))
    with closing(Postgres(url, "east")) as database, pytest.raises(errors.StoreUnavailable, match="it is fenced"):
        flush_wal(database)
    assert cluster.sql(cluster.standby, f"SHOW {LIBRARIES}") == [("",)]

    fence.allow_writes()
    wait_until(lambda: writes(cluster))
    assert admin(cluster, f"SHOW {LIBRARIES}") == [("auto_explain, plpgsql",)]
    assert not fence.is_blocking()


def test_the_standby_gets_every_acknowledged_row_of_clients_that_reconnect(cluster):
    acknowledged = []
    stop = threading.Event()

    def keep_writing():
        while not stop.is_set():
            with suppress(psycopg2.Error), closing(psycopg2.connect(cluster.member_url(cluster.primary, "app"))) as app:
                app.readonly = False  # psycopg2 then sends BEGIN READ WRITE, as lib/pq does
                while not stop.wait(0.01):
                    with app, app.cursor() as cursor:
                        cursor.execute("INSERT INTO orders DEFAULT VALUES RETURNING id")
                        row = cursor.fetchone()
                    acknowledged.append(row)

    clients = [threading.Thread(target=keep_writing) for _ in range(3)]
    for client in clients:
        client.start()
    try:
        wait_until(lambda: len(acknowledged) > 10)
        fence_of(cluster).block_writes()
        with closing(RegionPostgres(SecretStr(cluster.member_url(cluster.primary)), "east")) as database:
            end = flush_wal(database)
        wait_until(lambda: cluster.sql(cluster.standby, "SELECT WHERE pg_last_wal_replay_lsn() - '0/0' >= %s", [end]))
        cluster.sql(cluster.standby, "SELECT pg_promote(wait_seconds => 600)")
        assert not writes(cluster)
    finally:
        stop.set()
        for client in clients:
            client.join()
    assert set(acknowledged) <= set(cluster.sql(cluster.standby, "SELECT id FROM orders", database="shop"))


def test_a_slow_login_from_before_the_fence_cannot_write(cluster):
    fence = fence_of(cluster)
    with closing(psycopg2.connect(cluster.member_url(cluster.primary, "app"), sslmode="disable", async_=True)) as app:
        while app.poll() != POLL_READ:  # the client then stalls, while the server waits for its password
            select.select([], [app], [])
        select.select([app], [], [])

        with pytest.raises(errors.StoreUnavailable, match="a login has not finished"):
            fence.block_writes()

        wait_select(app)
        fence.block_writes()
        with suppress(psycopg2.Error):
            app.cursor().execute("BEGIN READ WRITE; INSERT INTO orders DEFAULT VALUES; COMMIT")
            wait_select(app)
    fence.allow_writes()
    wait_until(lambda: writes(cluster))
    assert admin(cluster, "SELECT count(*) FROM orders") == [(1,)]


@pytest.mark.parametrize(
    ("change", "user"),
    [
        (f"REVOKE ALL ON PARAMETER {LIBRARIES} FROM shop", "shop"),
        (f"REVOKE ALL ON PARAMETER {LIBRARIES} FROM shop", "admin"),
        (f"ALTER ROLE app SET {LIBRARIES} = auto_explain", "shop"),
        (f"ALTER DATABASE shop SET {LIBRARIES} = auto_explain", "shop"),
    ],
)
def test_a_weaker_fence_is_not_called_fenced_and_its_remedy_works(cluster, change, user):
    admin(cluster, change)
    fence = fence_of(cluster, user=user)
    fence.block_writes()
    assert writes(cluster)
    assert not writes(cluster, first_statement="BEGIN")
    assert verdict(cluster) == READ_ONLY

    admin(cluster, f"BEGIN READ WRITE; {fence.weakness().partition('instead, run ')[2]}; COMMIT")
    wait_until(lambda: not fence.fencing_obstacle(), "the end of the superuser's session")
    fence.block_writes()

    assert fence.weakness() is None
    assert not writes(cluster)


def test_patroni_is_never_locked_out(cluster):
    fence = fence_of(cluster, user="admin")
    admin(cluster, "CREATE ROLE patroni LOGIN SUPERUSER PASSWORD 'of-a-test'")
    with closing(
        psycopg2.connect(cluster.member_url(cluster.primary, "patroni"), application_name="Patroni heartbeat")
    ):
        admin(cluster, fence.weakness().partition("instead, run ")[2])
        fence.block_writes()
    assert not writes(cluster)
    psycopg2.connect(cluster.member_url(cluster.primary, "patroni")).close()


def test_a_server_that_starts_between_two_checks_of_the_guard_is_fenced(cluster, tmp_path):
    config = replace(config_of(tmp_path, "us-west-2"), fences=[fence_of(cluster)], renew_every=timedelta(hours=1))
    admin(cluster, f"ALTER ROLE admin SET {LIBRARIES} FROM CURRENT")
    cluster.stop(cluster.primary)
    with running_guard(config):
        log = tmp_path / "us-west-2.log"
        wait_until(lambda: log.exists() and "writes to postgresql/main" in log.read_text(), "the first check to fail")
        cluster.start(cluster.primary)
        wait_until(lambda: not writes(cluster))


def test_a_server_that_started_just_before_the_guard_is_fenced_while_the_witness_is_silent(cluster, tmp_path):
    fence = fence_of(cluster)
    assert not fence.has_started_within(timedelta(0))
    is_connected = threading.Event()

    class SilentObjects(DirectoryObjects):
        def list(self, prefix="", *, after=""):
            is_connected.wait()
            return super().list(prefix, after=after)

    lease = replace(lease_in(tmp_path), witness=PlainRecords(SilentObjects(tmp_path / "witness")))
    with running_guard(replace(config_of(tmp_path, fence_after=3600), lease=lease, fences=[fence])):
        try:
            wait_until(lambda: not writes(cluster), "the fence", work_seconds_max=60)
        finally:
            is_connected.set()
        wait_until(lambda: writes(cluster), "the end of the fence")
