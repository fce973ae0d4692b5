"""A range covers all row groups of a file, or is left out."""

import io
import random
from uuid import UUID

import pyarrow as pa
import pytest

from tests.support.seeds import choose_seed
from tiering.model import Column, Kind
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.parquet.file import write_parquet
from tiering.stores.parquet.ranges import read_value_ranges

COLUMNS = (
    Column("uid", "uuid", Kind.UUID, field_id=1),
    Column("number", "bigint", Kind.INT8, field_id=2),
    Column("code", "text", Kind.TEXT, field_id=3),
    Column("body", "text", Kind.TEXT, field_id=4),
)


@pytest.mark.parametrize("sort", ["uid", "number"])
def test_ranges_of_a_file_with_several_row_groups(sort):
    chance = random.Random(choose_seed())
    uids = [chance.randbytes(16) for _ in range(80)]
    numbers = [chance.randrange(-(2**63), 2**63) for _ in uids]
    codes = ["".join(chance.choices("aZ é\uffff😀", k=2)) for _ in uids]
    arrays = [pa.array(uids, pa.uuid()), numbers, codes, [f"{n:100000}" for n in numbers], [None] * len(uids)]
    write_parquet([pa.record_batch(arrays, schema=arrow_schema(COLUMNS))], COLUMNS, [sort], file := io.BytesIO())
    expected = {2: (min(numbers), max(numbers)), 3: (min(codes), max(codes))}
    if sort == "uid":
        expected[1] = str(UUID(bytes=min(uids))), str(UUID(bytes=max(uids)))
    assert read_value_ranges(file, [column.name for column in COLUMNS], "file") == expected
