"""The checks of a test restore run in parallel, and so do the hashes and the dump of a logical backup."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg2
import pytest
from pydantic import SecretStr

from tests.support.servers.older_postgres import older_postgres
from tests.support.setups.rented_postgres import POLICY, RentedShop, run_sql
from tests.support.wait import wait_until
from tiering.backup.stores.postgres.inspect import inspect_server
from tiering.embedded.binaries import find_postgres_bin

pytestmark = pytest.mark.slow

WAITING = "SELECT pid FROM pg_locks WHERE NOT granted"


@pytest.fixture
def url():
    options = ("--max_locks_per_transaction=10", "--max_connections=30", "--autovacuum=off")
    with older_postgres(18, None, *options, programs=find_postgres_bin()) as url_of:
        yield url_of("postgres")


@pytest.fixture
def shop(url, fresh_settings, tmp_path):
    shop = RentedShop.configured(fresh_settings, tmp_path)
    shop.write_policy(POLICY.replace("postgresql: {", "postgresql: {method: logical, "))
    shop.set("hot_pg_url", url)
    shop.set("warm_pg_url", url)
    return shop


@contextmanager
def holding(url, statement):
    with closing(psycopg2.connect(url)) as connection:
        connection.cursor().execute(statement)
        yield


def test_two_relations_are_checked_at_once(url):
    run_sql(url, "CREATE TABLE first (); CREATE TABLE second ()")
    with ThreadPoolExecutor(1) as pool, holding(url, "LOCK first, second"):
        inspection = pool.submit(inspect_server, SecretStr(url))
        wait_until(lambda: len(run_sql(url, WAITING)) == 2, "both checks wait")
    assert not inspection.result().problems


def test_block_ranges_read_every_row_once_although_the_statistics_are_old(url):
    run_sql(url, "CREATE TABLE events AS SELECT generate_series(1, 20000) id; ANALYZE events")
    run_sql(url, "INSERT INTO events TABLE events")
    whole = inspect_server(SecretStr(url))
    assert whole.rows > 40_000
    assert inspect_server(SecretStr(url), piece_blocks=7) == whole


def test_a_logical_backup_needs_no_lock_for_each_index(url, shop):
    columns = ", ".join(f"c{number} int UNIQUE" for number in range(40))
    for number in range(100):
        run_sql(url, f"CREATE TABLE wide_{number} ({columns})")
    assert shop.back_up("--no-prove")["state"] == "VERIFIED"


def test_the_dump_does_not_wait_for_the_hashes(url, shop):
    """Only the hash is planned, and so needs a lock on the index."""
    run_sql(url, "CREATE TABLE events (id int PRIMARY KEY)")
    vault = shop.catalogue().vault

    def hold_index_until_dumped(connection):
        with closing(connection):
            wait_until(lambda: list(vault.list_objects("backups/")) and run_sql(url, WAITING), "the dump is stored")

    connection = psycopg2.connect(url)
    connection.cursor().execute("REINDEX TABLE events")
    with ThreadPoolExecutor(1) as pool:
        holder = pool.submit(hold_index_until_dumped, connection)
        shop.back_up("--no-prove")
    holder.result()
