"""BSON edge cases survive every tier byte for byte, and other engines read them correctly."""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bson
import pyarrow as pa
import pytest
from bson.raw_bson import RawBSONDocument
from pyiceberg.expressions import EqualTo
from pymongo.collection import Collection

from tests.query.predicates import canonical
from tests.support.bson_torture import KEPT, RAW_ONLY, STORED, document, element, int32, int64, string, torture
from tests.support.iceberg_reader import read_iceberg_rows, read_iceberg_table
from tests.support.seeds import choose_seed
from tests.support.setups.document_dataset import ANCHOR, InstalledCollection, open_news
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import days_ago
from tiering.lifecycle.lake.contents import as_raw_batch
from tiering.model import Field, Kind, State, Tier, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.bson.batches import RawBatch
from tiering.stores.bson.columns import document_columns
from tiering.stores.bson.edit import split_fields
from tiering.stores.bson.typed import to_lake_batch
from tiering.stores.parquet.file import read_parquet_batches, write_parquet

KINDS = (Kind.TEXT, Kind.FLOAT8, Kind.INT8, Kind.BOOL, Kind.TIMESTAMPTZ, Kind.UUID, Kind.EXACT_TEXT)
FIELDS = tuple(Field(f"as_{kind.value}", "v", kind) for kind in KINDS)
"""The field `v` declared with every type. If its value has another type, the column is null and `_exact` has it."""

AT_MS = int(days_ago(300).timestamp() * 1000)


@pytest.fixture
def opened(request: pytest.FixtureRequest) -> Iterator[tuple[InstalledCollection, Settings]]:
    settings = request.getfixturevalue(getattr(request, "param", "fresh_settings"))
    with open_news(settings, suite="", fields=FIELDS) as world:
        yield world, settings


def tortured(seed: int) -> list[bytes]:
    """Build one document per value that the server accepts, with the dataset's time field."""
    names = list(STORED)
    random.Random(seed).shuffle(names)
    return [
        document(
            element(2, "_id", string(name.encode())),
            STORED[name],
            element(9, "publish_time", int64(AT_MS + number)),
            element(16, "z", int32(number)),
            element(1, "a", b"\0" * 8),
        )
        for number, name in enumerate(names)
    ]


def held(collection: Collection[Any]) -> list[bytes]:
    """Read the raw documents that the server holds."""
    options = bson.CodecOptions(document_class=RawBSONDocument)
    found = collection.with_options(codec_options=options).find({"_id": {"$ne": ANCHOR}})
    return sorted(bytes(body.raw) for body in found)


def seen(world: InstalledCollection) -> list[bytes]:
    rows = query(world.stores, f"SELECT _raw, _md5 FROM news WHERE _id <> '{ANCHOR}'").to_pylist()
    assert [row["_md5"] for row in rows] == [hashlib.md5(row["_raw"]).hexdigest() for row in rows]
    return sorted(row["_raw"] for row in rows)


def insert(world: InstalledCollection, bodies: list[bytes]) -> None:
    options = bson.CodecOptions(document_class=RawBSONDocument)
    world.hot.with_options(codec_options=options).insert_many([RawBSONDocument(body, options) for body in bodies])


@pytest.mark.slow
def test_long_documents_are_deduplicated_in_less_memory_than_their_size(
    opened: tuple[InstalledCollection, Settings],
) -> None:
    world, _ = opened
    world.insert([{"_id": f"long {n}", "publish_time": days_ago(3), "text": str(n) * 4_000_000} for n in range(30)])
    asked = "SELECT count(DISTINCT _md5) AS n FROM news WHERE _id LIKE 'long %'"
    assert query(world.stores, asked, memory_limit="64MB").to_pylist() == [{"n": 30}]


@pytest.mark.parametrize("opened", ["fresh_two_database_settings"], indirect=True)
def test_torture_values_come_back_from_every_tier_byte_for_byte(opened: tuple[InstalledCollection, Settings]) -> None:
    world, settings = opened
    seed = choose_seed()
    bodies = tortured(seed)
    insert(world, bodies)
    assert held(world.hot) == sorted(bodies), "the server stores them unchanged"
    for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
        assert seen(world) == sorted(bodies)
        assert [r.state for r in world.run(transition)] == [State.COMMITTED]
        if transition is Transition.HOT_TO_WARM:
            assert held(world.warm) == sorted(bodies)
    assert held(world.hot) == held(world.warm) == []
    assert seen(world) == sorted(bodies)

    late = tortured(seed + 1)[: len(bodies) // 2]
    names = {split_fields(body)[b"_id"] for body in late}
    insert(world, late)
    assert [r.state for r in world.run(Transition.MERGE)] == [State.COMMITTED]
    assert held(world.hot) == []
    kept = [body for body in bodies if split_fields(body)[b"_id"] not in names]
    assert seen(world) == sorted(kept + late)
    assert [(r.tier, r.unit.generation) for r in world.stores.ledger.units("news")] == [(Tier.COLD, 2)]
    others_read_the_same(world, settings, kept + late)
    assert_every_reader_finds_nul(world, settings)


def others_read_the_same(world: InstalledCollection, settings: Settings, bodies: list[bytes]) -> None:
    """Read the lake with DuckDB and PyIceberg: both the raw documents and the typed columns."""
    rows, _ = to_lake_batch(RawBatch.from_documents(bodies), world.dataset)
    names = [name for name in rows.schema.names if name != "_raw"]
    expected = bits(pa.Table.from_batches([rows]), names)
    location = world.stores.lake.metadata_location("news")
    by_duckdb = read_iceberg_table(world.stores.objects, "SELECT * FROM iceberg_scan($1)", [location])
    by_pyiceberg = outside_catalog(settings).load_table(("lake", "news")).scan().to_arrow()
    for who, found in (("DuckDB", by_duckdb), ("pyiceberg", by_pyiceberg)):
        assert sorted(found["_raw"].to_pylist()) == sorted(bodies), who
        assert bits(found, names) == expected, who


def bits(table: pa.Table, names: list[str]) -> Counter[tuple[Any, ...]]:
    """Represent rows so that NaN equals itself, -0 differs from 0, and extreme dates do not overflow."""
    columns = []
    for name in names:
        column = table[name].combine_chunks()
        column = column.storage if isinstance(column, pa.ExtensionArray) else column
        if pa.types.is_float64(column.type):
            column = column.view(pa.int64())
        elif pa.types.is_timestamp(column.type):
            column = column.cast(pa.timestamp("us", "UTC")).cast(pa.int64())
        values = column.to_pylist()
        columns.append([canonical(Kind.UUID, value) for value in values] if name == "as_uuid" else values)
    return Counter(zip(*columns, strict=True))


@pytest.mark.slow
def test_values_that_mongod_rejects_survive_a_lake_file(
    opened: tuple[InstalledCollection, Settings], tmp_path: Path
) -> None:
    world, _ = opened
    bodies = torture(KEPT | RAW_ONLY, AT_MS)
    rows, untyped = to_lake_batch(RawBatch.from_bytes(b"".join(bodies)), world.dataset)
    assert untyped, "some values match no declared type"
    columns = document_columns(world.dataset)
    file = tmp_path / "torture.parquet"
    written = write_parquet([rows], columns, world.dataset.sort or world.dataset.key, file)
    assert written.row_count == len(bodies)
    back = [body for batch in read_parquet_batches(file, columns) for body in as_raw_batch(batch["_raw"]).documents()]
    assert sorted(back) == sorted(bodies)
    found = read_iceberg_rows(world.stores.objects, "SELECT _raw FROM read_parquet($1)", [str(file)])
    assert sorted(bytes(raw) for (raw,) in found) == sorted(bodies)


def assert_every_reader_finds_nul(world: InstalledCollection, settings: Settings) -> None:
    asked = "SELECT _id FROM {} WHERE as_text = 'a' || chr(0) || 'b' AND length(as_text) = 3"
    assert query(world.stores, asked.format("news") + " AND (_exact ->> 'as_text') IS NULL").to_pylist() == [
        {"_id": "string_with_nul"}
    ]
    scan = f"iceberg_scan('{world.stores.lake.metadata_location('news')}')"
    assert read_iceberg_rows(world.stores.objects, asked.format(scan)) == [("string_with_nul",)]
    table = outside_catalog(settings).load_table(("lake", "news"))
    assert table.scan(row_filter=EqualTo("as_text", "a\0b")).to_arrow()["_id"].to_pylist() == ["string_with_nul"]
