"""Every format is read in batches of bounded bytes, whatever the size of its rows."""

import json

import pyarrow as pa
import pytest
from pyarrow import csv, feather, parquet

from tests.ingest.files.parsing import write_workbook
from tiering.ingest.files.api import validate_file
from tiering.ingest.files.plan.columns import ColumnOptions
from tiering.ingest.files.plan.values import Notation, ParseProblems
from tiering.ingest.files.reading import LoadTarget
from tiering.ingest.files.sheet import BATCH_BYTES

TARGET = LoadTarget("reports", "ts", [("ts", "timestamp with time zone", True), ("body", "text", False)])
LINE = 'a "quoted" word; ' + "x" * 982 + "\n"
WRITERS = {
    "csv": csv.write_csv,
    "jsonl": lambda table, path: path.write_text("\n".join(map(json.dumps, table.to_pylist()))),
    "json": lambda table, path: path.write_text(json.dumps(table.to_pylist())),
    "parquet": parquet.write_table,
    "feather": lambda table, path: feather.write_feather(table, path, chunksize=2),
    "xlsx": lambda table, path: write_workbook(path, {"a": ["ts,body", *(f"2024-03-04,{b}" for b in table["body"])]}),
}
SIZES_KB = {"20 KB": [20] * 1_500, "256 KB": [256] * 120, "8 MB among small": [1] * 300 + [8_400] * 5 + [1] * 300}


@pytest.mark.parametrize(
    ("form", "sizes"),
    [
        pytest.param(form, sizes, marks=() if form == "parquet" else pytest.mark.slow)
        for form in WRITERS
        for sizes in SIZES_KB
        if form != "xlsx" or sizes == "20 KB"  # a cell holds 32,767 characters
    ],
)
def test_batches_are_bounded_in_bytes(tmp_path, form, sizes):
    bodies = [LINE * size + "." for size in SIZES_KB[sizes]]
    path = tmp_path / f"reports.{form}"
    WRITERS[form](pa.table({"ts": ["2024-03-04"] * len(bodies), "body": bodies}), path)
    (table,) = validate_file(path, TARGET, ColumnOptions({}), Notation())
    row_count = 0
    before = pa.total_allocated_bytes()
    bytes_max = BATCH_BYTES + max(map(len, bodies))
    for batch in table.reader.batches(ParseProblems()):
        assert batch.nbytes < 1.1 * bytes_max
        assert pa.total_allocated_bytes() - before < 6 * bytes_max
        is_equal = batch["body"].to_pylist() == bodies[row_count : row_count + len(batch)]
        assert is_equal
        row_count += len(batch)
    assert row_count == len(bodies)
    path.unlink()
