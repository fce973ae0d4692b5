"""Release 0.3.0 sized row groups by the mean row. Such files are read, and `compact` rewrites them."""

import pyarrow.parquet as pq
import pytest

from tests.suites.upgrade.visits import move_with_release
from tests.support.setups.lake_table import outside_catalog

TABLE = """
CREATE TABLE visits (id int PRIMARY KEY, at timestamptz NOT NULL, page text COMPRESSION lz4);
CREATE INDEX ON visits (at);
INSERT INTO visits SELECT i, '2020-01-15', CASE WHEN i > 50 THEN 'small' ELSE
    (SELECT repeat(string_agg(md5(i || ' ' || n), ''), 32) FROM generate_series(1, 1024) n) END
FROM generate_series(1, 3000) i;
INSERT INTO visits VALUES (0, '2022-01-15', NULL);
CREATE TABLE twin AS TABLE visits"""


def largest_group(settings):
    table = outside_catalog(settings).load_table(("lake", "visits"))
    [task] = table.scan().plan_files()
    with table.io.new_input(task.file.file_path).open() as file:
        return max(group["total_byte_size"] for group in pq.read_metadata(file).to_dict()["row_groups"])


@pytest.mark.slow
def test_a_released_file_with_an_oversized_group_is_rewritten_and_returns(fresh_settings, tmp_path):
    site = move_with_release(fresh_settings, tmp_path, TABLE)
    assert largest_group(fresh_settings) > 50 << 20
    site.ok("compact")
    assert largest_group(fresh_settings) < 3 << 20
    assert site.ok("compact", "--json").json["joined"] == []
    assert site.count("visits", "length(page) > 5") == 50
    for table in ("visits", "twin"):  # a query of the new column reads the unit's own file again
        site.sql(f"ALTER TABLE {table} RENAME page TO path; ALTER TABLE {table} ADD weight int DEFAULT 7")
    site.ok("install")
    for total in ("SELECT sum(length(path))::bigint FROM ", "SELECT sum(weight * length(path))::bigint FROM "):
        assert site.ok("query", total + "visits", "--json").json["rows"] == [list(site.sql(total + "twin")[0])]
    site.ok("untier", "visits")
    contents = "SELECT id, md5(path), weight FROM {} ORDER BY id"
    assert site.sql(contents.format("visits")) == site.sql(contents.format("twin"))
