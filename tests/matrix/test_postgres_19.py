"""What is new in PostgreSQL 19. These tests need only the server: link it as `postgres-19` in a directory on PATH."""

import shutil
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

from tests.matrix.shop import ERASE, Shop
from tests.support.servers.older_postgres import older_postgres
from tiering.backup.stores.postgres.programs import find_programs
from tiering.stores.postgres.connection import execute, fetch
from tiering.stores.postgres.footprint import default_partition_problems
from tiering.stores.postgres.inventory import list_publications, list_tree

SERVER = shutil.which("postgres-19")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not SERVER, reason="needs postgres-19 on PATH")]


@pytest.fixture(scope="module")
def create_database():
    with older_postgres(19, programs=Path(SERVER).resolve().parent) as url_of:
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


@pytest.mark.parametrize(("rewrite", "row_count"), [("VACUUM FULL", 100), ("REPACK (CONCURRENTLY)", 0)])
def test_a_concurrent_repack_hides_the_rows_from_an_older_snapshot(create_database, rewrite, row_count):
    """This is why `tiering shrink` does not use it."""
    url = create_database(f"rewritten_{row_count}")
    with connect(url) as writer, connect(url) as reader:
        execute(writer, "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 100)")
        execute(reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        execute(writer, f"{rewrite} t")
        assert fetch(reader, "SELECT count(*) FROM t") == [(row_count,)]


def test_move_read_erase_back_up_and_return(create_database, fresh_settings, tmp_path):
    shop = Shop.create(create_database("shop"), fresh_settings, tmp_path)
    shop.set_policy((", cold_rows: read", ""))
    shop.ok("install")
    shop.move("orders", "hot-to-warm", "warm-to-cold", "compress")
    assert shop.sql("SELECT tier FROM tiering.unit ORDER BY 1") == [("cold",), ("warm",)]
    shop.ok(*ERASE)
    shop.twin("DELETE FROM orders WHERE buyer = 'buyer-1'")
    shop.assert_same_answer("orders")

    backup = shop.tiering("backup", "postgresql")
    problems = [remark for remark in shop.tiering("doctor", "--json").json["remarks"] if remark["verdict"] == "problem"]
    if find_programs(19):
        assert (backup.code, problems) == (0, [])
    else:
        assert (backup.code, "is stored, and its files are intact" in " ".join(backup.err.split())) == (2, True)
        assert "Install PostgreSQL 19 on this machine." in [problem["remedy"] for problem in problems]

    shop.ok("untier", "orders")
    shop.assert_all_in_place("orders")
