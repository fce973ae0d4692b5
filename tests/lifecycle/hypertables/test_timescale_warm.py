"""Compressed chunks of the warm tier: the size of their trash, and a column that they cannot widen."""

import re

import pytest

from tests.support.setups.installation import NOW, days_ago

pytestmark = pytest.mark.slow

MANAGED = """CREATE SCHEMA hot; CREATE TABLE hot.bars ({}) PARTITION BY RANGE (ts);
             CREATE TABLE hot.bars_late PARTITION OF hot.bars DEFAULT"""
COLUMNS = "symbol text, ts timestamptz, note varchar(10), PRIMARY KEY (symbol, ts)"


@pytest.fixture(params=["hot.bars", "public.bars"])
def table(request, site):
    """The name of a table whose 40,000 old rows are in a compressed warm chunk."""
    is_managed = request.param == "hot.bars"
    site.sql("CREATE EXTENSION timescaledb")
    site.sql(MANAGED.format(COLUMNS) if is_managed else f"CREATE TABLE public.bars ({COLUMNS})")
    site.policy = site.policy.replace("warm_to_cold", "hot_to_warm: 7d, compression: 7d, warm_to_cold")
    site.policy = site.policy.replace("table: Shop.bars", "hot: postgresql" if is_managed else "table: public.bars")
    site.set_policy(("30d", "1y"))
    site.ok("install")
    rows = f"INSERT INTO {request.param} SELECT n / 1000, %s + n * interval '1 s', n FROM generate_series(1, %s) n"
    site.sql(rows, (days_ago(100), 40_000))
    site.sql(rows, (NOW, 1))
    site.move("bars", "hot-to-warm", "compress")
    return request.param


def test_the_trash_of_a_compressed_chunk_counts_with_its_real_size(site, table):
    site.set_policy(("grace: 1d", "grace: 1d, disk_budget: 1MB"))
    assert "alone needs" in site.export().err
    site.set_policy()
    assert site.export().code == 0
    [(recorded, measured)] = site.sql("SELECT size_bytes, pg_total_relation_size(location) FROM tiering.trash")
    assert recorded == pytest.approx(measured, rel=0.05)


def test_a_widened_column_is_named_with_a_way_out_that_works(site, table):
    if table == "hot.bars":
        site.sql("DROP VIEW live.bars")
    site.sql(f"ALTER TABLE {table} ALTER note TYPE varchar(40)")
    refusal = site.tiering("install").err
    assert "note to character varying(40)" in refusal
    untier = re.search("`tiering (untier .*?)`", refusal)[1].split()
    site.ok(*untier)
    site.ok(*untier, "--resume-tiering")
    site.move("bars", "hot-to-warm", "compress")
    assert site.sql("SELECT is_compressed FROM tiering.unit") == [(True,)]
    assert site.sql("SELECT count(*) FROM live.bars") == [(40_001,)]


def test_an_update_reaches_a_compressed_warm_chunk_and_is_undone(site, table):
    notes = "SELECT count(*) FROM live.bars WHERE note LIKE 'x%'"
    words = ("--set", "note = 'x' || note", "--where", "symbol IN ('0', '7')", "--reason", "a test", "--yes")
    site.ok("update", "bars", *words)
    assert site.sql(notes) == [(999 + 1 + 1000,)]  # symbol 0 also has the hot row
    site.move("bars", "compress")
    [(number,)] = site.sql("SELECT details ->> 'update' FROM tiering.audit WHERE action = 'update-done'")
    site.ok("undo", "--update", number)
    assert site.sql("SELECT count(*), sum(note::int) FROM live.bars") == [(40_001, sum(range(40_001)) + 1)]
