"""A dataset's view hides exactly the older versions, and streams the lake's rows while it does."""

import random
from datetime import timedelta

import pyarrow as pa

from tests.support.seeds import choose_seed
from tests.support.setups.installation import NOW, SHIPPED
from tiering.context import load_policies
from tiering.query.document_versions import find_hidden_versions
from tiering.query.engine import define_view, fill_superseded
from tiering.query.kinds import DocumentScan
from tiering.query.staging import fill_table
from tiering.query.stores.duck import duckdb_connection
from tiering.stores.bson.columns import document_columns


def test_the_lake_is_streamed_past_newer_versions(tmp_path):
    rng = random.Random(choose_seed())
    file = f"{tmp_path}/unit.parquet"
    dataset = load_policies(SHIPPED).dataset("news")
    key, _, time = document_columns(dataset)[:3]
    scan = DocumentScan(dataset, (key, time), (), wants_exact=False)
    ids = list("abcdefghij")
    days = [NOW + timedelta(days=day) for day in range(9)]
    rows = [{"_id": name, time.name: at} for name in ids for at in (*days, None)]
    ranges = [(rng.sample(ids, 3), *sorted(rng.sample(days, 2))) for _ in range(5)]
    with duckdb_connection() as engine:
        engine.register("cold", pa.Table.from_pylist(rows))
        engine.execute(f"COPY cold TO '{file}' (FIELD_IDS {{_id: {key.field_id}, {time.name}: {time.field_id}}})")
        for place in ("late", "hot", "sealed", "warm"):
            fill_table(engine, scan, place, (), print)
        engine.execute("""INSERT INTO "news late" (_id) VALUES ('a')""")
        fill_superseded(engine, scan, [(pa.array(names), begin, end) for names, begin, end in ranges])
        engine.execute("""INSERT INTO "news superseded" VALUES ('b', '-infinity', 'infinity')""")
        define_view(engine, scan, [file])
        found = engine.sql("FROM news ORDER BY ALL").to_arrow_table().to_pylist()
        ((_, plan),) = engine.execute("EXPLAIN (FORMAT json) FROM news").fetchall()

    def is_hidden(name, at):
        return at and (name in "ab" or any(name in names and begin <= at < end for names, begin, end in ranges))

    assert found == [row for row in rows if not is_hidden(*row.values())]
    assert "RIGHT_ANTI" not in plan  # both of these joins keep the lake's rows
    assert "DELIM_JOIN" not in plan


def test_the_search_for_hidden_versions_does_not_hold_the_lakes_ids(tmp_path):
    file = f"{tmp_path}/unit.parquet"
    dataset = load_policies(SHIPPED).dataset("news")
    key, _, time = document_columns(dataset)[:3]
    scan = DocumentScan(dataset, (key, time), (), wants_exact=False)
    rows = f"SELECT lpad(range::VARCHAR, 24, '0') AS _id, to_timestamp(range) AS {time.name} FROM range"
    field_ids = f"{{_id: {key.field_id}, {time.name}: {time.field_id}}}"
    with duckdb_connection(threads=1) as engine:
        engine.execute(f"COPY ({rows}(1_000_000)) TO '{file}' (FIELD_IDS {field_ids})")
        for place in ("late", "sealed", "warm"):
            fill_table(engine, scan, place, (), print)
        engine.execute(f'INSERT INTO "news late" BY NAME {rows}(0, 2_000_000, 100)')
        engine.execute("SET temp_directory = ''; SET memory_limit = '40MB'")
        assert find_hidden_versions(engine, scan, [file]).num_rows == 10_000
