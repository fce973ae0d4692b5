"""External engines can read what a move wrote, as described in docs/reference/queries.md#reading-the-lake."""

from __future__ import annotations

import pytest

from tests.suites.faults.tables.shapes import AUDIT, BARS
from tests.suites.matrix.cells import JOURNEYS, ROWS, insert_day
from tests.support.iceberg_reader import read_iceberg_rows
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import open_world


@pytest.mark.parametrize("shape", [BARS, AUDIT], ids=["decimals", "UUIDs and JSON"])
@pytest.mark.slow
def test_pyiceberg_polars_and_duckdb_read_the_same_rows(fresh_settings, shape):
    import polars

    with open_world(fresh_settings, shape.dataset) as world:
        for days in (0, 900):
            insert_day(world, shape, days, ROWS)
        for transition in next(transitions for one, transitions in JOURNEYS if one is shape):
            world.run(transition)
        table = outside_catalog(fresh_settings).load_table(("lake", shape.dataset))
        by_duckdb = read_iceberg_rows(world.stores.objects, "FROM iceberg_scan($1)", [table.metadata_location])
    expected = table.scan().to_arrow()
    assert len(expected) == ROWS
    assert by_duckdb == [tuple(row.values()) for row in expected.to_pylist()]
    by_polars = polars.scan_iceberg(table).collect().rows()
    assert by_polars == [tuple(getattr(value, "bytes", value) for value in row) for row in by_duckdb]
