"""Long values take every path of a table's rows unchanged, and one above the limit is named before anything moves."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.support.pg_tables import connect, run
from tests.support.pieces import shorten_pieces
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation
from tiering.lifecycle.tables.supported_values import VALUE_BYTES_MAX
from tiering.stores.postgres.connection import Postgres, identifier
from tiering.stores.postgres.read_only_engine import read_rows
from tiering.stores.warm.segments import SEGMENT_BYTES

MIB = 1 << 20
POLICY = """
kept: {{hot_to_warm: 1mo, compression: 1mo, warm_to_cold: 1y, retention: 20y}}
datasets:
  mails: {{class: kept, table: public.mails, time_column: at, key: [id, at], unit: 1mo{}}}
"""
TABLE = """CREATE TABLE public.mails (id int, at timestamptz, sender text, body text COMPRESSION lz4,
    file bytea COMPRESSION lz4, headers jsonb COMPRESSION lz4, PRIMARY KEY (id, at))"""
PARTITIONS = """ PARTITION BY RANGE (at); CREATE TABLE public.mails_rest PARTITION OF mails DEFAULT;
    CREATE TABLE public.mails_old PARTITION OF mails FOR VALUES FROM ('2024-01-01Z') TO ('2024-02-01Z')"""
CONTENTS = "SELECT id, md5(body), md5(file), md5(headers::text) FROM {} ORDER BY id"


def install_mails(settings, directory, table=TABLE, policy=None):
    site = Installation.configured(without_mongo(settings), directory)
    (directory / "deployments" / "policies.yaml").write_text(policy or POLICY.format(""))
    site.sql(table)
    site.sql("CREATE INDEX ON mails (at); INSERT INTO mails VALUES (0, %s), (1, '2024-01-02Z')", (NOW,))
    site.ok("install")
    return site


def quarantine_problem(site):
    ran = site.tiering("run", "hot-to-warm", "--dataset", "mails", "--at", NOW)
    assert (ran.code, ran.err.count("HINT")) == (3, 1)
    assert site.sql("SELECT count(*) FROM hot.mails_sealed") == [(0,)]
    return site.sql("SELECT problem FROM tiering.move WHERE state = 'QUARANTINED'")[0][0]


@pytest.mark.parametrize(
    "table", [TABLE, pytest.param(TABLE + PARTITIONS, marks=pytest.mark.slow)], ids=["rows", "partitions"]
)
def test_a_value_above_the_limit_is_named_and_moves_only_if_forced(fresh_settings, tmp_path, table):
    site = install_mails(fresh_settings, tmp_path, table)
    site.sql("UPDATE mails SET body = repeat(repeat('x', 1024), %s) || 'x' WHERE id = 1", (VALUE_BYTES_MAX // 1024,))
    problem = quarantine_problem(site)
    assert "id = 1" in problem
    assert "67,108,865 bytes in column body" in problem
    assert site.sql("SELECT count(*) FROM mails") == [(2,)]
    site.ok("release", problem.split("`tiering release ")[1].split("`")[0], "--force", "--reason", "enough memory")
    site.move("mails", "hot-to-warm")
    assert site.sql("SELECT id FROM warm.mails") == [(1,)]


@pytest.mark.slow
@pytest.mark.parametrize("table", [TABLE, TABLE + PARTITIONS], ids=["by time", "by blocks"])
def test_a_unit_of_many_pieces_is_measured_and_moved_whole(fresh_settings, tmp_path, table):
    with closing(Postgres(fresh_settings.hot_pg_url, "test")) as database:
        shorten_pieces(database, piece_bytes=32 << 10)
    site = install_mails(fresh_settings, tmp_path, table)
    site.sql("INSERT INTO mails SELECT -n, %s FROM generate_series(1, 20000) n", (NOW,))
    site.sql("""INSERT INTO mails SELECT n, timestamptz '2024-01-01Z' + n * interval '1 hour', '', md5(n::text)
                FROM generate_series(2, 743) n""")
    site.sql("UPDATE mails SET body = repeat(repeat('x', 1024), 66000) WHERE id = 743; ANALYZE mails")
    problem = quarantine_problem(site)
    assert "id = 743" in problem
    site.sql("UPDATE mails SET body = left(body, 1000000) WHERE id = 743")
    expected = site.sql(CONTENTS.format("mails"))
    site.ok("release", problem.split("`tiering release ")[1].split("`")[0])
    site.move("mails", "hot-to-warm", "warm-to-cold")
    assert site.lake_keys()
    site.ok("untier", "mails")
    assert site.sql(CONTENTS.format("mails")) == expected


@pytest.mark.slow
def test_a_large_value_of_a_child_keeps_its_parent(fresh_settings, tmp_path):
    child = """; ALTER TABLE mails ADD UNIQUE (id);
        CREATE TABLE public.parts (n int PRIMARY KEY, mail int NOT NULL REFERENCES mails (id),
            data jsonb COMPRESSION lz4);
        CREATE INDEX ON parts (mail)"""
    policy = POLICY.format("") + "  parts: {table: public.parts, parent: mails, key: [n]}\n"
    site = install_mails(fresh_settings, tmp_path, TABLE + child, policy)
    site.sql("INSERT INTO parts VALUES (7, 1, to_jsonb(repeat(repeat('x', 1024), 66000)))")
    assert "public.parts with n = 7" in quarantine_problem(site)


@pytest.mark.slow
def test_the_largest_value_goes_to_the_lake_and_back(fresh_settings, tmp_path):
    site = install_mails(fresh_settings, tmp_path)
    site.sql("UPDATE mails SET body = repeat(md5('a'), %s) WHERE id = 1", (VALUE_BYTES_MAX // 32,))
    expected = site.sql(CONTENTS.format("mails"))
    site.move("mails", "hot-to-warm", "warm-to-cold")
    assert site.lake_keys()
    assert site.count("mails", f"length(body) = {VALUE_BYTES_MAX}") == 1
    site.ok("untier", "mails")
    assert site.sql(CONTENTS.format("mails")) == expected


@pytest.mark.slow
def test_long_values_survive_every_rewrite(fresh_settings, tmp_path):
    policy = POLICY.format(", subject: sender").replace("[id, at]", "[id]")
    site = install_mails(fresh_settings, tmp_path, TABLE.replace("(id, at)", "(id)"), policy)
    insert = """INSERT INTO {} SELECT n, '2024-01-03Z', 'user-' || n % 5, long, long::bytea, jsonb_build_array(long)
                FROM generate_series({}) n, repeat(md5(n::text), CASE WHEN n % 500 < 8 THEN 16384 ELSE 1 END) long"""
    site.sql(insert.format("mails", "2, 600") + "; CREATE TABLE public.twin AS TABLE mails")
    site.move("mails", "hot-to-warm", "compress", at="2024-06-01T00:00Z")
    text_bytes = "SELECT max(octet_length(array_to_string(body, ''))) FROM warm.mails_packed"
    assert MIB < 3 * site.sql(text_bytes)[0][0] <= SEGMENT_BYTES + 2 * MIB
    site.move("mails", "warm-to-cold")
    for table in ("mails", "twin"):
        site.sql(insert.format(table, "999, 1001"))
    site.move("mails", "hot-to-warm")
    site.ok("delete", "mails", "--where", "id IN (2, 100)")
    site.ok("erase", "--user", "user-3", "--reason", "a request")
    site.sql("DELETE FROM twin WHERE id IN (2, 100) OR sender = 'user-3'")
    assert site.sweep_at_once().code == 0
    site.ok("fsck", "--deep")
    site.ok("rehydrate", "mails", "--from", "2024-01-01T00:00Z", "--to", NOW, "--for", "1h", "--at", NOW)
    assert site.sql(CONTENTS.format("live.mails")) == site.sql(CONTENTS.format("twin"))
    site.ok("untier", "mails")
    assert site.sql(CONTENTS.format("mails")) == site.sql(CONTENTS.format("twin"))


@pytest.mark.slow
def test_a_transaction_moves_few_long_rows(fresh_settings, tmp_path):
    site = install_mails(fresh_settings, tmp_path)
    site.sql("""INSERT INTO mails SELECT n, timestamptz '2024-01-03Z' + least(n, 306) * interval '1 s', '',
                repeat(md5(n::text), CASE WHEN n > 300 THEN 190000 ELSE 1 END) FROM generate_series(2, 309) n""")
    expected = site.sql(CONTENTS.format("mails"))
    largest = "SELECT count(*) FROM {} WHERE id > 300 GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1"
    site.move("mails", "hot-to-warm")
    assert site.sql(largest.format("warm.mails")) == [(2,)]
    site.ok("untier", "mails")
    assert site.sql(largest.format("mails")) == [(2,)]
    assert site.sql(CONTENTS.format("mails")) == expected


def test_rows_for_pandas_come_in_batches_of_bytes(fresh_settings):
    url = fresh_settings.hot_pg_url.get_secret_value()
    sizes = [0, 4095, 4096, 262_144, *[300_000] * 9]
    run(url, f"CREATE TABLE plain AS SELECT nullif(repeat('x', n), '') AS body FROM unnest(ARRAY{sizes}) n")
    with closing(connect(url)) as connection:
        batches = read_rows(connection, identifier("public.plain"), None, 1000, MIB)
        found = [[len(body or "") for (body,) in rows] for _, rows in batches]
    assert sorted(size for batch in found for size in batch) == sizes
    assert max(sum(batch[:-1]) for batch in found) < MIB
