"""UUID bounds make Spark miss rows. New files have none, and `compact` rewrites those of release 0.3.0."""

import pyarrow.parquet as pq
import pytest

from tests.suites.upgrade.visits import move_with_release
from tests.support.setups.lake_table import outside_catalog

TABLE = """
CREATE TABLE visits (id int PRIMARY KEY, at timestamptz NOT NULL, visitor uuid);
CREATE INDEX ON visits (at);
INSERT INTO visits SELECT i, '2020-01-15', md5(i::text)::uuid FROM generate_series(1, 96) i;
INSERT INTO visits VALUES (0, '2022-01-15', NULL)"""


def has_uuid_bounds(settings):
    """Return whether the manifest, and the Parquet footer, of the only file have bounds of its UUID column."""
    table = outside_catalog(settings).load_table(("lake", "visits"))
    [task] = table.scan().plan_files()
    with table.io.new_input(task.file.file_path).open() as file:
        footer = pq.read_metadata(file)
    column = footer.row_group(0).column(footer.schema.names.index("visitor"))
    return table.schema().find_field("visitor").field_id in task.file.lower_bounds, column.is_stats_set


@pytest.mark.slow
def test_compaction_removes_the_uuid_bounds_of_a_released_file(fresh_settings, tmp_path):
    site = move_with_release(fresh_settings, tmp_path, TABLE)
    assert has_uuid_bounds(fresh_settings) == (True, True)
    assert "Spark misses rows" in site.tiering("doctor", "--json").out
    site.ok("compact")
    assert has_uuid_bounds(fresh_settings) == (False, False)
    assert site.ok("compact", "--json").json["joined"] == []
    assert site.count("visits", "visitor = md5(id::text)::uuid") == 96
