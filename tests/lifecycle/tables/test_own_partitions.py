"""Partitions that a user has created with other bounds than the policy's units."""

import re

import pytest

from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import NOW, Installation

pytestmark = pytest.mark.slow
POLICY = """
local: {hot_to_warm: 3mo, compression: 3mo, warm_to_cold: 2y, retention: 7y}
datasets:
  t_local: {class: local, time_column: at, key: [id, at], unit: 1mo, late: replace}
"""
CORRECT = "INSERT INTO hot.t_local SELECT id, at, -1 FROM warm.t_local WHERE at BETWEEN %s AND %s"
AROUND_MIDNIGHT = ("2025-10-31 21:30Z", "2025-11-01 00:30Z")
"""Three hourly rows: before midnight in Berlin, between the two midnights, and after both."""


@pytest.fixture
def site(fresh_settings, tmp_path):
    site = Installation.configured(without_mongo(fresh_settings), tmp_path)
    (tmp_path / "deployments" / "policies.yaml").write_text(POLICY)
    site.sql("CREATE SCHEMA hot")
    site.sql(
        "CREATE TABLE hot.t_local (id bigint, at timestamptz, v int, PRIMARY KEY (id, at)) PARTITION BY RANGE (at)"
    )
    return site


def fill(site):
    """Insert hourly rows from late October to early December, and a recent one."""
    site.sql("""INSERT INTO hot.t_local SELECT n, timestamptz '2025-10-25Z' + n * interval '1 h', n
                FROM generate_series(1, 999) n""")
    site.sql("INSERT INTO hot.t_local VALUES (0, %s, 0)", (NOW,))
    site.ok("install")


def partition_by_local_months(site):
    for number in (*range(2025 * 12 + 9, 2026 * 12), 2026 * 12 + 5):
        begin, end = (f"{n // 12}-{n % 12 + 1}-01 Europe/Berlin" for n in (number, number + 1))
        site.sql(
            f"CREATE TABLE hot.t_local_p{number} PARTITION OF hot.t_local FOR VALUES FROM ('{begin}') TO ('{end}')"
        )
    fill(site)
    site.move("t_local", "hot-to-warm")


def counts(site):
    select = "SELECT count(*), count(DISTINCT id), count(*) FILTER (WHERE v = -1) FROM "
    return [tuple(site.ok("query", select + "t_local", "--json").json["rows"][0]), *site.sql(select + "live.t_local")]


def test_corrections_join_the_units_that_begin_at_local_midnight(site):
    partition_by_local_months(site)
    site.sql(CORRECT, AROUND_MIDNIGHT)

    site.move("t_local", "merge")

    assert counts(site) == [(1000, 1000, 3)] * 2
    assert site.sql("SELECT count(*) FROM warm.t_local WHERE v = -1") == [(3,)]
    site.move("t_local", "hot-to-warm")
    site.ok("fsck", "--at", NOW)
    assert site.ok("explain", "t_local", "t_local/2025-10-31T23", "--json").json["units"][0]["generation"] == 2


@pytest.mark.parametrize("has_moved", [False, True], ids=["partition", "unit"])
def test_reconcile_separates_what_an_earlier_release_let_overlap(site, has_moved):
    partition_by_local_months(site)
    site.move("t_local", "compress")
    bounds = "FOR VALUES FROM ('2025-11-01Z') TO ('2025-12-01Z')"
    site.sql(f"CREATE TABLE hot.t_local_20251101 PARTITION OF hot.t_local {bounds}")
    site.sql(
        "INSERT INTO hot.t_local SELECT id, at, -1 FROM live.t_local WHERE at IN ('2025-11-02Z', '2025-11-30 23:00Z')"
    )
    if has_moved:  # that could commit once the older units had left the warm table
        site.sql(
            f"""ALTER TABLE hot.t_local DETACH PARTITION hot.t_local_20251101;
                CREATE TABLE warm.t_local_20251101_g1 PARTITION OF warm.t_local {bounds};
                INSERT INTO warm.t_local TABLE hot.t_local_20251101; DROP TABLE hot.t_local_20251101;
                INSERT INTO tiering.unit (dataset, begin_at, end_at, generation, tier, location, row_count, size_bytes)
                VALUES ('t_local', '2025-11-01Z', '2025-12-01Z', 1, 'warm', 'warm.t_local_20251101_g1', 2, 8192)"""
        )

    checked = site.tiering("fsck", "--at", NOW, "--json")
    assert checked.code == 3
    assert "this time range overlaps" in checked.out
    site.move("t_local", "hot-to-warm")
    site.ok("hold", "place", "t_local/2025-11-01", "--reason", "a lawsuit")
    site.ok("reconcile")
    site.move("t_local", "merge")

    assert counts(site) == [(1000, 1000, 2)] * 2
    (hold,) = site.ok("hold", "list", "--json").json["holds"]
    assert hold["units"] == ["t_local/2025-10-31T23", "t_local/2025-11-30T23"], "the units that took its rows"
    site.ok("fsck", "--at", NOW)


def test_a_partition_from_minvalue_is_reported_with_a_remedy_that_works(site):
    site.sql("CREATE TABLE hot.t_local_first PARTITION OF hot.t_local FOR VALUES FROM (MINVALUE) TO ('2026-07-01Z')")
    fill(site)

    for words in (["doctor"], ["plan", "--dataset", "t_local"], ["explain", "t_local"]):
        said = site.tiering(*words, "--json").out
        assert "hot.t_local_first has 1,000 rows that can never move" in said, words
    site.sql(re.search("`(BEGIN.*?)`", said)[1])
    site.ok("install")
    site.move("t_local", "hot-to-warm")

    assert site.sql("SELECT count(*) FROM warm.t_local") == [(999,)]
    assert counts(site) == [(1000, 1000, 0)] * 2
    assert site.ok("explain", "t_local", "--json").json["notes"] == []
