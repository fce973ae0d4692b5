"""Sorts, row groups and batches are bounded by their actual bytes, however the sizes of the rows are distributed."""

from __future__ import annotations

import io
import os
import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.seeds import choose_seed
from tiering.errors import CorruptCopy, StoreFull
from tiering.lifecycle.plan.columns import plan_columns
from tiering.stores.arrow.pages import iter_pages
from tiering.stores.arrow.sizes import BATCH_BYTES, row_sizes
from tiering.stores.arrow.types import batch_schema
from tiering.stores.parquet.file import forecast_scratch_bytes, read_parquet_batches, write_parquet
from tiering.stores.parquet.row_groups import read_row_group
from tiering.stores.parquet.sort import SortedRows
from tiering.upgrade.readers.long_values import iter_values
from tiering.upgrade.readers.oversized_groups import has_oversized_groups

MIB = 1 << 20
COLUMNS = plan_columns([("id", "bigint", True), ("body", "text", False), ("image", "bytea", False)])
SCHEMA = batch_schema(COLUMNS)


@pytest.fixture
def rng() -> random.Random:
    return random.Random(choose_seed())


def make_batch(ids, bodies, images=None) -> pa.RecordBatch:
    return pa.record_batch([list(ids), bodies, images or [None] * len(ids), [None] * len(ids)], schema=SCHEMA)


def measure(batches, peaks: list[int]) -> Iterator[pa.RecordBatch]:
    """Yield the batches, and note how much memory Arrow has taken since the start."""
    before = pa.total_allocated_bytes()
    for batch in batches:
        peaks.append(pa.total_allocated_bytes() - before)
        yield batch


@pytest.mark.slow
@pytest.mark.parametrize("distinct_keys", [1, 7, 10**9])
def test_merge_holds_few_rows_however_many_runs_and_equal_keys(rng, distinct_keys):
    run_bytes = 1 << 16
    rows = [(rng.randrange(distinct_keys), f"{n:4}" * rng.choice([0, 1, 20, 200, 10_000])) for n in range(700)]
    sorter = SortedRows(SCHEMA, ["id"], run_bytes=run_bytes)
    for begin in range(0, len(rows), 100):
        batch = make_batch(*map(list, zip(*rows[begin : begin + 100], strict=True)))
        sorter.add(batch.set_column(1, "body", batch["body"].dictionary_encode()) if begin < 600 else batch)
    found = []
    peaks = []
    for table in measure(sorter.slices(1000), peaks):
        found += [(row["id"], row["body"]) for row in sorter.decode(table).to_pylist()]
    assert [key for key, _ in found] == sorted(key for key, _ in rows)
    assert sorted(found) == sorted(rows)
    assert max(peaks) <= 6 * run_bytes


@pytest.mark.parametrize("small_rows", [3_000, pytest.param(200_000, marks=pytest.mark.slow)])
def test_neighbouring_large_rows_are_spread_over_row_groups(small_rows):
    batches = [make_batch(range(small_rows), ["small"] * small_rows)]
    batches += [make_batch([-n], [f"{n:3}" * 2 * MIB]) for n in range(1, 13)]
    file = io.BytesIO()
    assert write_parquet(batches, COLUMNS, ["id"], file) == write_parquet(batches[::-1], COLUMNS, ["id"], io.BytesIO())
    assert max(group["total_byte_size"] for group in pq.read_metadata(file).to_dict()["row_groups"]) <= 25 * MIB
    found = list(read_parquet_batches(file, COLUMNS))
    assert all(len(batch) == 1 or row_sizes(batch).sum() <= BATCH_BYTES for batch in found)
    # No cast: Arrow reserves the dictionary's mean length for each row, 77 GB here, which the system allocator refuses.
    assert pa.Table.from_batches(found).to_pydict() == pa.Table.from_batches(batches[::-1]).to_pydict()


@pytest.mark.parametrize("sort", [["id"], ["body", "id"]], ids=["general", "fast path"])
def test_a_repeated_value_counts_each_time(sort):
    body = pa.DictionaryArray.from_arrays(pa.array([0] * 400, pa.int32()), ["x" * 50_000])
    batch = pa.record_batch({"id": range(400), "body": body, "_exact": pa.nulls(400, pa.string())})
    write_parquet([batch], COLUMNS[:2], sort, file := io.BytesIO())
    assert pq.read_metadata(file).num_row_groups == 10


@pytest.mark.slow
@pytest.mark.parametrize("size", [64 * MIB, 70 * MIB])
def test_a_value_that_compresses_to_nothing_is_read_back(size):
    batch = make_batch([1, 2], ["a", "x" * size])
    write_parquet([batch], COLUMNS, ["id"], file := io.BytesIO())
    assert not has_oversized_groups(pq.read_metadata(file))
    assert [len(part["body"][0].as_py()) for part in read_parquet_batches(file, COLUMNS)] == [1, size]


def read_values(file, chunk):
    return iter_values(file, iter_pages(file, chunk, "test"))


def write_one_group(batch: pa.RecordBatch, **options) -> io.BytesIO:
    """Write a file with the encodings of releases up to 0.3."""
    encodings = {"use_dictionary": ["body", "_exact"], "column_encoding": {"image": "DELTA_LENGTH_BYTE_ARRAY"}}
    encodings["data_page_version"] = "1.0"
    pq.write_table(
        pa.table(batch), file := io.BytesIO(), compression="zstd", store_schema=False, **encodings, **options
    )
    return file


def test_oversized_group_of_an_earlier_release_is_read_in_bounded_memory(rng):
    values = [rng.randbytes(4096).hex() * 128 if 16_370 < n < 16_400 else str(n) for n in range(17_000)]
    batch = make_batch(range(len(values)), values, [value.encode() for value in values])
    file = write_one_group(batch, write_batch_size=16_384, write_page_checksum=True)
    assert has_oversized_groups(pq.read_metadata(file))
    count = 0
    peaks = []
    for part in measure(read_parquet_batches(file, COLUMNS), peaks):
        assert part.cast(SCHEMA).equals(batch.slice(count, len(part)))
        count += len(part)
    assert count == len(values)
    assert max(peaks) < 24 * MIB
    assert sum(map(len, read_row_group(file, pq.ParquetFile(file), 0, ["body"]))) == count
    file.getbuffer()[len(file.getvalue()) // 2] ^= 1
    with pytest.raises(CorruptCopy, match="checksum"):
        list(read_parquet_batches(file, COLUMNS))


def test_streamed_values_equal_those_written_and_damage_is_an_ordinary_error(rng):
    for _ in range(60):
        words = [rng.randbytes(rng.choice([0, 1, 9, 300])).hex() for _ in range(rng.choice([1, 2, 300]))]
        null_share = rng.choice([0, 0.05, 0.9, 1])
        count = rng.choice([1, 2, 8, 33, 129, 700])
        texts = [None if rng.random() < null_share else rng.choice(words) for _ in range(count)]
        values = [None if text is None else text.encode() for text in texts]
        sizes = ("write_batch_size", "data_page_size", "dictionary_pagesize_limit")
        file = write_one_group(make_batch(range(count), texts, values), **{n: rng.choice([50, MIB]) for n in sizes})
        for chunk in map(pq.read_metadata(file).row_group(0).column, (1, 2)):
            assert list(read_values(file, chunk)) == values
            damaged = bytearray(file.getvalue())
            damaged[chunk.data_page_offset + rng.randrange(60)] = rng.randrange(256)
            with suppress(CorruptCopy, OSError):
                assert len(list(read_values(io.BytesIO(damaged), chunk))) == count


def test_rows_that_are_sorted_but_for_the_last_ones_need_two_spill_files(tmp_path):
    ids = [*range(0, 400, 2), 301, 7]
    sorter = SortedRows(SCHEMA, ["id"], tmp_path, run_bytes=1 << 12)
    for number in ids:
        sorter.add(make_batch([number], ["x" * 1000]))
    targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    assert sum(target.startswith(str(tmp_path)) for target in targets) in (1, 2)
    assert pa.concat_tables(sorter.slices(1000))["id"].to_pylist() == sorted(ids)


def test_a_unit_that_cannot_fit_the_scratch_directory_is_refused_before_its_first_row(tmp_path):
    batches = iter([make_batch([1], ["x"])])
    with pytest.raises(StoreFull, match="TIERING_SCRATCH_DIR"):
        write_parquet(batches, COLUMNS, ["id"], tmp_path / "file", scratch=tmp_path, expected_rows=10**15)
    assert len(list(batches)) == 1


def test_scratch_space_is_forecast_from_the_spills_so_far():
    assert forecast_scratch_bytes(1000, 25, expected_rows=100) == 3000 + 1000
    assert forecast_scratch_bytes(1000, 25, expected_rows=0) == 250
    assert forecast_scratch_bytes(1000, 1, expected_rows=10**9) == 9000 + 2500
