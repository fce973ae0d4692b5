"""A search for the newest rows reads at most about twice as much as the same query without a cutoff."""

from collections import Counter

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation
from tiering.context import open_current_stores
from tiering.query.api import query

pytestmark = pytest.mark.slow

POLICY = """
quotes: {hot_to_warm: 1d, warm_to_cold: 7d, retention: 1000y}
datasets:
  ticks: {class: quotes, table: public.ticks, time_column: ts, key: [id], unit: 1d}
"""
# Of the 16 days, the first 8 are cold and the next 6 are warm. A row's tag names its day.
TABLES = """
    CREATE TABLE ticks (id int PRIMARY KEY, ts timestamptz NOT NULL, tag text);
    CREATE INDEX ON ticks (ts);
    INSERT INTO ticks SELECT n, timestamptz '2024-03-01Z' + n * interval '144 min', 'day ' || n / 10 || '.'
    FROM generate_series(0, 159) n;
    CREATE TABLE plain AS TABLE ticks;
    CREATE TABLE orders AS SELECT id, ts FROM ticks, generate_series(1, 5)"""
STATEMENT = "SELECT count(*) FROM orders WHERE ts > (SELECT max({}) FROM {} WHERE tag LIKE '%{}%')"


@pytest.fixture(scope="module")
def site(module_settings, tmp_path_factory):
    site = Installation.configured(without_mongo(module_settings), tmp_path_factory.mktemp("site"))
    (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql(TABLES)
    site.ok("install")
    site.move("ticks", "hot-to-warm", "warm-to-cold", at="2024-03-16T22:00Z")
    assert site.sql("SELECT tier, count(*) FROM tiering.unit GROUP BY 1 ORDER BY 1") == [("cold", 8), ("warm", 6)]
    return site


def count_reads(site, time, tag):
    """Require the plain table's answer, and return how many rows or files came from each place."""
    reads = Counter()
    with site.entered(), open_current_stores() as stores:
        statement = STATEMENT.format(time, "ticks", tag)
        result = query(stores, statement, progress=lambda place, count: reads.update({place: count}), is_ad_hoc=True)
    assert [(result[0][0].as_py(),)] == site.sql(STATEMENT.format(time, "plain", tag))
    return reads


@pytest.mark.parametrize("tag", ["no such day", "day 0.", "day 5.", "day 9.", "day 12.", "day 13."])
def test_no_place_is_read_more_than_twice(site, tag):
    without_cutoff = count_reads(site, "ts + interval '0 s'", tag)
    reads = count_reads(site, "ts", tag)

    assert set(reads) <= set(without_cutoff)
    assert all(count <= 2 * without_cutoff[place] for place, count in reads.items()), (reads, without_cutoff)


def test_a_match_in_an_old_unit_still_spares_the_older_ones(site):
    assert count_reads(site, "ts", "day 13.")["cold files"] == 0
