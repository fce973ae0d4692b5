"""A lake commit neither doubles nor drops a file."""

from contextlib import closing

import pytest

from tests.support.setups.lake_table import BARS, DAY
from tests.support.setups.lake_table import bench as bench
from tests.support.small_database import SmallDatabase
from tiering import errors
from tiering.stores.ledger.lake_catalog import forget_lake_table


def test_a_file_is_not_added_twice_or_removed_by_a_stale_commit(bench):
    file = bench.bars()
    stale = bench.lake.stage("bars", add=[bench.bars()])
    bench.publish(file)
    with pytest.raises(errors.AlreadyExists):
        bench.publish(file)
    with pytest.raises(errors.CommitConflict):
        bench.lake.publish(stale)
    assert bench.lake.files("bars") == (file,)


def test_an_older_snapshot_keeps_its_files_and_another_table_its_pointer(bench):
    file = bench.bars()
    bench.publish(file)
    metadata = bench.lake.current_metadata("bars")
    bench.lake.publish(bench.lake.stage("bars", remove=[file.location]))
    bench.lake.ensure_table("other", BARS, DAY, "ts")
    with closing(SmallDatabase(bench.settings.warm_pg_url, "the catalog")) as database:
        database.call(forget_lake_table, "other")
    assert {file.location, *metadata} <= bench.another_lake().snapshot_files("bars")
