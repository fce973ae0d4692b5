"""What is new in PostgreSQL 19. `test_journeys.py` and `test_older_postgres.py` have its usual journey and PITR."""

import re
from contextlib import closing

import psycopg2
import pytest

from tests.suites.matrix.shop import ERASE, Shop
from tests.support.servers.older_postgres import older_postgres
from tests.support.servers.stock_postgres import NEEDS_19, find_fetched, on_path
from tiering.backup.stores.postgres.programs import find_programs
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.footprint import default_partition_problems
from tiering.stores.postgres.inventory import list_publications, list_tree

pytestmark = [pytest.mark.slow, NEEDS_19]


@pytest.fixture(scope="module")
def create_database():
    with older_postgres(19, None, "--summarize_wal=on", programs=find_fetched(19)) as url_of:
        yield url_of


def connect(url):
    connection = psycopg2.connect(url)
    connection.autocommit = True
    return closing(connection)


def test_a_table_that_a_publication_excludes_is_not_published(create_database):
    with connect(create_database("published")) as connection:
        execute(
            connection,
            """CREATE TABLE plain (n int); CREATE TABLE parted (n int) PARTITION BY LIST (n);
               CREATE TABLE parted_1 PARTITION OF parted FOR VALUES IN (1);
               CREATE PUBLICATION everything FOR ALL TABLES; CREATE PUBLICATION only_plain FOR TABLE plain;
               CREATE PUBLICATION without_plain FOR ALL TABLES EXCEPT (TABLE plain);
               CREATE PUBLICATION without_parted FOR ALL TABLES EXCEPT (TABLE parted)""",
        )
        oracle = "SELECT pubname FROM pg_publication_tables WHERE starts_with(tablename, %s) ORDER BY 1"
        for table in ("plain", "parted", "parted_1"):
            publications = list_publications(connection, list_tree(connection, f"public.{table}"))
            assert [(name,) for name, _, _ in publications] == fetch(connection, oracle, (table,))
        assert list(default_partition_problems(connection, "public.parted")) == []
        # This is why the check of a default partition need not know about exceptions.
        with pytest.raises(psycopg2.Error, match="partition"):
            execute(connection, "CREATE PUBLICATION without_part FOR ALL TABLES EXCEPT (TABLE parted_1)")


@pytest.mark.parametrize(("rewrite", "row_count"), [("VACUUM FULL", 100), ("REPACK (CONCURRENTLY)", 0)])
def test_a_concurrent_repack_hides_the_rows_from_an_older_snapshot(create_database, rewrite, row_count):
    """This is why `tiering shrink` does not use it."""
    url = create_database(f"rewritten_{row_count}")
    with connect(url) as writer, connect(url) as reader:
        execute(writer, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 100)")
        execute(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        execute(writer, f"{rewrite} t")
        assert fetch(reader, "SELECT count(*) FROM t") == [(row_count,)]


def test_move_read_erase_and_return(create_database, fresh_settings, tmp_path):
    shop = Shop.create(create_database("shop"), fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    shop.move("orders", "hot-to-warm", "warm-to-cold", "compress")
    assert shop.sql("SELECT tier FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]
    shop.ok(*ERASE)
    shop.twin("DELETE FROM orders WHERE buyer = 'buyer-1'")
    shop.assert_same_answer("orders")

    shop.ok("untier", "orders")
    shop.assert_all_in_place("orders")


def list_remedies(shop):
    remarks = shop.tiering("doctor", "--json").json["remarks"]
    return [remark["remedy"] for remark in remarks if remark["verdict"] == "problem"]


def test_a_backup_without_the_programs_is_kept_for_a_later_test_restore(create_database, fresh_settings, tmp_path):
    if find_programs(19):
        # The test needs a machine that lacks these programs, and Tiering also searches the system's directories.
        pytest.skip("Tiering finds the programs of PostgreSQL 19 here")
    shop = Shop.create(create_database("unproven"), fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    backup = shop.tiering("backup", "postgresql")
    message = " ".join(backup.err.split())
    assert (backup.code, "is stored, and its files are intact" in message) == (2, True)
    assert "Install PostgreSQL 19 on this machine." in list_remedies(shop)
    assert [backup["state"] for backup in shop.tiering("backups", "--json").json["backups"]] == ["FAILED"]

    with on_path(find_fetched(19)):
        shop.ok(*re.search("`tiering (backups verify .+?)`", message)[1].split())
        assert [backup["state"] for backup in shop.ok("backups", "--json").json["backups"]] == ["PROVEN"]
        assert list_remedies(shop) == []


@pytest.mark.parametrize(("method", "kinds"), [("physical", ["full", "incremental"]), ("logical", ["full"])])
def test_each_kind_of_backup_passes_its_test_restore(create_database, fresh_settings, tmp_path, method, kinds):
    """Version 19 compresses long values with lz4, and has a new format for rows that several transactions lock."""
    url = create_database(method)
    shop = Shop.create(url, fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""), ("{full:", f"{{method: {method}, full:"))
    shop.ok("install")
    with on_path(find_fetched(19)), connect(url) as first, connect(url) as second:
        for kind in kinds:
            shop.own("UPDATE orders SET buyer = repeat(md5(buyer), 1000)")
            for connection in (first, second):
                execute(connection, 'BEGIN; SELECT FROM "Shop".orders FOR SHARE')
            for connection in (first, second):
                execute(connection, "COMMIT")
            [backup] = shop.ok("backup", "postgresql", "--kind", kind, "--json").json["backups"]
            assert (backup["kind"], backup["state"]) == (kind, "PROVEN")
            assert backup["backup_id"].endswith("-logical") == (method == "logical")
