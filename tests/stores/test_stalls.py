"""Outside a flow run too, a request runs for as long as it makes progress, and is ended when it makes none."""

import io
import os
import signal
import threading
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.servers.failpoint_mongo import failpoint_mongo
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.postgres_backup import KEY
from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo.restore import restore_server
from tiering.backup.mongo.take import take_mongo_backup
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.errors import StoreUnavailable
from tiering.lifecycle.stores.table_rewrite import vacuum_table
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.mongo.errors import map_errors
from tiering.stores.mongo.server.connection import MongoServer
from tiering.stores.mongo.server.dump import create_indexes
from tiering.stores.postgres.connection import Postgres, execute, fetch, fetch_value, take_advisory_lock
from tiering.stores.stalls import RequestState, RequestStatus, StallClock

LONG_SECONDS = 8
"""Longer than a running request may show no progress, with the two polls before that time begins."""


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setenv("TIERING_NO_PROGRESS_SECONDS", "1")


@pytest.fixture
def database(fresh_settings, short_limit):
    with closing(Postgres(fresh_settings.hot_pg_url, "hot")) as opened:
        yield opened


def run(database, statement):
    with database.transaction("run", "a statement") as connection:
        return execute(connection, statement)


@contextmanager
def proxied(url):
    """Yield a proxy, the URL through it, and a function that blocks until the end."""
    parts = urlsplit(url.get_secret_value())
    over = threading.Event()
    with closing(FaultyProxy(url.get_secret_value())) as proxy:
        place = f"{parts.netloc.rpartition('@')[0]}@{urlsplit(proxy.url).netloc}"
        try:
            yield proxy, SecretStr(parts._replace(netloc=place).geturl()), over.wait
        finally:
            over.set()


@pytest.mark.parametrize(("state", "hours"), list(zip(RequestState, (0.5, 2, 24), strict=True)))
def test_only_the_time_since_the_last_progress_counts(state, hours):
    clock = StallClock()
    for marker in "abc":
        causes = [clock.advance(RequestStatus(state, marker), 30, 1800) for _ in range(int(hours * 120))]
        assert not any(causes)
    assert (
        clock.advance(RequestStatus(state, None, "why"), 30, 1800)
        == f"the request made no progress for {hours * 3600:.0f} s; why"
    )
    assert not clock.advance(RequestStatus(state), 30, 0)
    assert not StallClock().advance(RequestStatus(state), 1e6, 1800), "the process was suspended"


def test_an_endless_lock_wait_fails_and_spares_the_idle_holder(database):
    with database.transaction("hold", "a lock") as holder:
        take_advisory_lock(holder, "theirs")
        cause = f"no progress for .* waits for a lock of backend {holder.get_backend_pid()}"
        with pytest.raises(StoreUnavailable, match=cause):
            run(database, "SELECT pg_advisory_lock(71), pg_advisory_lock(hashtextextended('theirs', 0))")
        wait_until(lambda: fetch_value(holder, "SELECT pg_try_advisory_xact_lock(71)"))


def test_a_vacuum_outlasts_the_limit_and_the_owners_timeouts(database):
    """Each page costs 200, for which it sleeps at least 2 ms, and with this cost limit the maximum of 8 ms."""
    with database.transaction("create", "a table") as connection:
        execute(connection, "CREATE UNLOGGED TABLE wide (body char(900)) WITH (fillfactor=10, autovacuum_enabled=off)")
        execute(connection, "INSERT INTO wide SELECT n FROM generate_series(1, %s) n", (LONG_SECONDS * 125,))
        settings = ["vacuum_cost_limit = 1", "vacuum_cost_page_hit = 200", "statement_timeout = '4s'"]
        if connection.server_version >= 170_000:
            settings.append("transaction_timeout = '4s'")
        for setting in settings:
            execute(connection, f"ALTER DATABASE {connection.info.dbname} SET {setting}")
    vacuum_table(database, "public.wide", truncates=False)
    assert run(database, f"SELECT FROM pg_class WHERE relname = 'wide' AND relpages = {LONG_SECONDS * 125}") == 1


@pytest.mark.slow
def test_a_copy_under_a_switched_role_outlasts_the_limit(database):
    with database.transaction("create", "roles") as connection:
        name = connection.info.dbname
        execute(connection, f"CREATE ROLE {name}_app; CREATE ROLE {name}_login LOGIN PASSWORD 'p' IN ROLE {name}_app")
        execute(connection, f"ALTER ROLE {name}_login SET role = {name}_app")
    url = SecretStr(make_dsn(database.url.get_secret_value(), user=f"{name}_login", password="p"))
    rows = io.StringIO()
    with closing(Postgres(url, "hot")) as switched, switched.transaction("copy", "rows") as connection:
        slow_rows = f"SELECT pg_sleep(0.1) FROM generate_series(1, {20 * LONG_SECONDS})"
        connection.cursor().copy_expert(f"COPY ({slow_rows}) TO STDOUT", rows)
    assert rows.getvalue() == "\n" * 20 * LONG_SECONDS


@pytest.mark.slow
def test_a_statement_without_counters_runs_while_it_alternates_between_working_and_waiting(database):
    run(
        database,
        f"""DO $$ DECLARE pause_at timestamptz; BEGIN
            WHILE clock_timestamp() < now() + interval '{LONG_SECONDS} s' LOOP
                pause_at = clock_timestamp() + interval '25 ms';
                WHILE clock_timestamp() < pause_at LOOP END LOOP;
                PERFORM pg_sleep(0.025);
            END LOOP; END $$""",
    )


def test_a_frozen_backend_that_looks_active_fails(database):
    def freeze():
        wait_until(lambda: run(database, f"SELECT FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'PgSleep'"))
        os.kill(pid, signal.SIGSTOP)

    freezer = threading.Thread(target=freeze)
    transaction = database.transaction("run", "a statement")
    with pytest.raises(StoreUnavailable, match="shows no activity"), transaction as connection:  # noqa: PT012
        pid = connection.get_backend_pid()
        freezer.start()
        try:
            execute(connection, "SELECT pg_sleep(3600)")
        finally:
            freezer.join()
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_a_silent_server_fails_and_loses_its_other_connections(database):
    with proxied(database.url) as (proxy, url, block), closing(Postgres(url, "hot")) as remote:
        other = remote.connect()
        proxy.before[b"swallowed"] = block
        proxy.held_up[b"tiering watchdog"] = 30
        with pytest.raises(StoreUnavailable, match="does not answer"):
            run(remote, "SELECT 'swallowed'")
        wait_until(lambda: not run(database, f"SELECT FROM pg_stat_activity WHERE pid = {other.server_pid}"))
        other.close()


@pytest.mark.slow
def test_a_server_that_refuses_the_second_connection_is_not_taken_for_hung(database, settings):
    with closing(Postgres(settings.hot_pg_url, "other")) as other, database.transaction("run", "it") as connection:
        run(other, f"ALTER DATABASE {connection.info.dbname} ALLOW_CONNECTIONS false")
        try:
            assert fetch(connection, f"SELECT 1 FROM pg_sleep({LONG_SECONDS})") == [(1,)]
        finally:
            run(other, f"ALTER DATABASE {connection.info.dbname} ALLOW_CONNECTIONS true")


@pytest.fixture(scope="module")
def mongo(tmp_path_factory):
    """A private server: its root's client and URL, and the URL of a user with only `readWrite`."""
    with failpoint_mongo(tmp_path_factory.mktemp("mongo")) as url, MongoServer(url, timeout_seconds=600) as root:
        root.client.admin.command("createUser", "plain", pwd="of-a-test", roles=[{"role": "readWrite", "db": "shop"}])
        root.client.shop.items.insert_many({"n": n} for n in range(10 * LONG_SECONDS))
        yield root.client, url, SecretStr(url.get_secret_value().replace("admin:", "plain:"))


@pytest.fixture
def proxied_root(mongo):
    """The root's URL at another address: a command that survives `killOp` costs us every socket to its address."""
    with proxied(mongo[1]) as (_, url, _):
        yield url


@contextmanager
def held_index_builds(client):
    """Yield the function that lets them continue."""

    def release():
        client.admin.command("configureFailPoint", "hangAfterStartingIndexBuildUnlocked", mode="off")

    client.admin.command("configureFailPoint", "hangAfterStartingIndexBuildUnlocked", mode="alwaysOn")
    try:
        yield release
    finally:
        release()


def test_an_index_build_outlasts_the_limit_and_the_urls_socket_timeout(mongo, short_limit):
    client, _, url = mongo
    url = SecretStr(f"{url.get_secret_value()}&socketTimeoutMS=1000")
    with held_index_builds(client) as release, MongoServer(url) as server:
        threading.Timer(LONG_SECONDS, release).start()
        create_indexes(server, "shop.items", [{"key": {"n": 1}, "name": "slow"}], {})
        assert server.client.options.pool_options.socket_timeout is None, "a build of hours would exceed it"
    assert "slow" in client.shop.items.index_information()


def test_a_restores_index_build_is_limited_by_its_progress_and_not_by_a_socket_timeout(
    mongo, proxied_root, tmp_path, monkeypatch
):
    client, url, _ = mongo
    client.shop.items.create_index("restored")
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)))
    take_mongo_backup(catalogue, url, "main", datetime.now(UTC))
    url = SecretStr(f"{proxied_root.get_secret_value()}&socketTimeoutMS=1000")
    monkeypatch.setenv("TIERING_NO_PROGRESS_SECONDS", "1")
    with held_index_builds(client), pytest.raises(StoreUnavailable, match="`createIndexes` shows no activity"):
        restore_server(catalogue, "latest", url, now=datetime.now(UTC), is_approved=True)


@pytest.mark.slow
def test_an_index_build_whose_counters_stand_still_fails(mongo, proxied_root, short_limit):
    client, _, _ = mongo
    cause = r"no progress for [1-3]?\d s.*`createIndexes` shows no activity"  # not the 48 s of one without counters
    with held_index_builds(client), MongoServer(proxied_root) as server, pytest.raises(StoreUnavailable, match=cause):
        create_indexes(server, "shop.items", [{"key": {"m": 1}, "name": "stuck"}], {})
    wait_until(lambda: not client.shop.command("collStats", "items")["indexBuilds"])


@pytest.mark.slow
def test_a_slow_scan_of_a_collection_outlasts_the_limit(mongo, short_limit):
    with closing(MongoDatabase(mongo[2], "shop")) as documents:
        assert documents.database["items"].find_one({"$where": "sleep(100) || false"}) is None


def test_a_write_that_waits_for_a_lock_is_killed(mongo, short_limit):
    client, _, url = mongo
    with closing(MongoDatabase(url, "shop")) as documents:
        documents.ping()
        client.admin.command("fsync", lock=True)
        try:
            with pytest.raises(StoreUnavailable, match="`delete` waits for a lock"), map_errors("delete", "items"):
                documents.database["items"].delete_many({})
        finally:
            client.admin.command("fsyncUnlock")
    assert client.shop.items.count_documents({}) == 10 * LONG_SECONDS


def test_a_command_that_cannot_even_be_sent_fails(mongo, short_limit):
    with proxied(mongo[2]) as (proxy, url, block), closing(MongoDatabase(url, "shop")) as documents:
        proxy.before[b"swallowed"] = block
        with pytest.raises(StoreUnavailable, match="is not running the `delete`"), map_errors("delete", "items"):
            documents.database["items"].delete_many({"swallowed": "x" * 15_000_000})
