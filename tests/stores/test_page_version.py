"""Lake files keep their page format when PyArrow's default changes."""

import pyarrow as pa
import pyarrow.parquet as pq

from tiering.lifecycle.plan.columns import plan_columns
from tiering.stores.arrow.pages import iter_pages
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.parquet.file import write_parquet


def test_each_page_of_a_lake_file_is_one_zstd_frame(tmp_path):
    """A page of version 2 begins with its uncompressed levels."""
    columns = plan_columns([("id", "bigint", True), ("note", "text", False)])
    batch = pa.RecordBatch.from_pylist([{"id": 1, "note": "Ada"}, {"id": 2}], arrow_schema(columns))
    with (tmp_path / "unit.parquet").open("w+b") as file:
        write_parquet([batch], columns, ["id"], file, scratch=tmp_path)
        content = b""
        for page in iter_pages(file, pq.read_metadata(file).row_group(0).column(1), "test"):
            file.seek(page.offset)
            content += pa.decompress(file.read(page.stored_bytes), page.plain_bytes, "zstd", asbytes=True)
    assert b"Ada" in content
