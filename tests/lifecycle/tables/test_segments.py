"""Segments are read as arrays, and give exactly what the plain table and the unnesting subquery give."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pyarrow as pa
import pytest
from pydantic import SecretStr

from tests.support.pg_tables import connect, describe, make_torture, run
from tests.support.pieces import shorten_pieces
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.table_dataset import days_ago, open_world, own_policies
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.move_context import fingerprint_relation
from tiering.lifecycle.plan.steps import MoveStep
from tiering.model import State, Transition, Unit
from tiering.query.api import query
from tiering.stores.arrow.types import arrow_schema
from tiering.stores.postgres.connection import Postgres, execute, fetch
from tiering.stores.postgres.copy import prepare_session, read_batches, read_parallel
from tiering.stores.postgres.fingerprint import fingerprint, fingerprint_batches
from tiering.stores.warm import segments
from tiering.stores.warm.native import NativeWarm

EARLIER = days_ago(800)
"""When the unit is due for compression, and not yet for the lake."""
FIXED = "small, whole, price, wide, amount, percent, single, double, flag, uid, day, at_local, at_utc, millis"


@pytest.mark.parametrize(("series", "copies"), [("label", 1), ("price", 3), ("uid", 120), ("", 2500)])
def test_arrays_give_the_rows_of_the_plain_table(fresh_settings, series, copies):
    """The series' key may be NULL, NaN or long. With many copies, a series takes several segments and batches."""
    url = fresh_settings.hot_pg_url.get_secret_value()
    make_torture(url)
    listed = FIXED + ", left(label, 2000) AS label" * (series == "label")
    run(
        url,
        "CREATE SCHEMA warm",
        f"""CREATE TABLE plain AS SELECT timestamptz '2024-01-01Z' + row_number() OVER () * interval '1 s' AS ts,
            {listed} FROM torture, generate_series(1, {copies})""",
    )
    columns = describe(url, "plain")
    unit = Unit("t", days_ago(1), days_ago(0))
    dataset = replace(own_policies().dataset("market_bars"), name="t", key=(*series.split(), "ts"))

    def read(relation, arrays=None):
        batches = read_batches(connection, relation, columns, arrays=arrays)
        return pa.concat_tables(pa.table(batch).cast(arrow_schema(columns)) for batch in batches).sort_by("ts")

    with closing(connect(url)) as connection:
        prepare_session(connection)
        NativeWarm().install(connection, dataset, columns)
        execute(connection, "CREATE TABLE packed (LIKE warm.t_packed)")
        execute(connection, f"ALTER TABLE packed ALTER {series or 'ts'} DROP NOT NULL")
        segments.write_segments(connection, dataset, unit, "plain", "packed", columns)
        assert fetch(connection, "SELECT max(row_count) FROM packed")[0][0] <= segments.SEGMENT_ROWS
        packed = segments.Segments("packed", dataset, columns)
        expected = read("plain")
        unnested = read(packed)
        as_arrays = read(packed.stored_relation(columns), segments.array_columns(dataset, columns))
    assert bits(as_arrays) == bits(unnested) == bits(expected)
    assert expected["_exact"].null_count < expected.num_rows == 19 * copies


@pytest.mark.slow
@pytest.mark.parametrize("key", ["symbol ts source", "ts symbol source", "source symbol ts"])
@pytest.mark.parametrize("source", ["'of ' || symbol", "(n % 2)::text"], ids=["one source each", "two sources"])
@pytest.mark.parametrize("length", [1000, 2001, 66_000])
def test_every_way_to_build_segments_keeps_the_rows_and_fills_them_in_order(fresh_settings, key, source, length):
    url = fresh_settings.hot_pg_url.get_secret_value()
    run(
        url,
        "CREATE SCHEMA warm",
        f"""CREATE TABLE plain AS SELECT symbol, timestamptz '2024-01-01Z' - n * interval '1 s' AS ts,
                {source} AS source, nullif(hashint4(n) % 1000, 7)::numeric(9, 2) AS price
            FROM (VALUES ('a', {length}), ('B', 1), ('c', 999)) s (symbol, length), generate_series(1, length) n""",
        f"ALTER TABLE plain ADD PRIMARY KEY ({key.replace(' ', ', ')})",
    )
    columns = describe(url, "plain")
    dataset = replace(own_policies().dataset("market_bars"), name="t", key=tuple(key.split()))
    with closing(connect(url)) as connection:
        NativeWarm().install(connection, dataset, columns)
        execute(connection, "CREATE TABLE packed (LIKE warm.t_packed INCLUDING ALL)")
        segments.write_segments(connection, dataset, Unit("t", days_ago(1), days_ago(0)), "plain", "packed", columns)
        connection.commit()
        stored = """SELECT symbol, source, segment * 1000 + i, u.ts, u.price
                    FROM packed p, unnest(p.ts, p.price) WITH ORDINALITY u (ts, price, i) ORDER BY 1, 2, 3"""
        numbered = """SELECT symbol, source, row_number() OVER (PARTITION BY symbol, source ORDER BY ts), ts, price
                      FROM plain ORDER BY 1, 2, 3"""
        assert fetch(connection, stored) == fetch(connection, numbered)
        expected = fingerprint(connection, "plain", columns, dataset.key)
    packed = segments.Segments("packed", dataset, columns)
    with closing(Postgres(SecretStr(url), "test")) as database:
        shorten_pieces(database)
        for options in ({"through": packed.stored_relation(columns), "arrays": {"ts", "price"}}, {}):
            batches = read_parallel(database, packed, columns, "packed", **options)
            assert fingerprint_batches(batches, columns, dataset.key) == expected
        assert fingerprint_relation(database, packed, dataset, columns, "packed") == expected


def bits(rows):
    """Return a table in a form in which NaN equals itself and -0 differs from 0."""
    views = {pa.float32(): pa.int32(), pa.float64(): pa.int64()}
    columns = [column.combine_chunks() for column in rows.columns]
    return pa.table([one.view(views[one.type]) if one.type in views else one for one in columns], rows.column_names)


@pytest.fixture
def world(fresh_settings):
    with open_world(without_mongo(fresh_settings)) as opened:
        for age in (900, 0):
            opened.insert_day(days_ago(age))
        opened.run(Transition.HOT_TO_WARM)
        yield opened


def tamper(world, table, statement):
    with world.stores.warm.transaction("tamper with", table) as connection:
        execute(connection, f"ALTER TABLE {table} DISABLE TRIGGER USER")
        execute(connection, statement.format(table))


def run_until_copied(world, transition, at=None):
    (move_id,) = world.begin(transition, at=at)
    steps = [MoveStep.SEAL, MoveStep.CHECK, MoveStep.COPY]
    return lifecycle.run_moves(world.stores, [move_id], world.now, "test", steps)[0].record


CHANGES = [
    "UPDATE {} SET volume[3] = 7 WHERE symbol = 'S2'",
    "DELETE FROM {} WHERE symbol = 'S2'",
    "UPDATE {} SET close = close[1:19] WHERE symbol = 'S2'",
]


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_wrong_segments_are_not_committed(world, change):
    rows = world.rows()
    move = run_until_copied(world, Transition.COMPRESS, EARLIER)
    tamper(world, move.target, change)
    with pytest.raises(errors.VerificationError):
        lifecycle.run_move(world.stores, move.move_id, world.now, "test")
    assert world.rows() == rows


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES[:2])
def test_segments_that_change_after_their_export_are_noticed(world, change):
    """The file still equals the fingerprint that was taken at compression."""
    world.run(Transition.COMPRESS, at=EARLIER)
    move = run_until_copied(world, Transition.WARM_TO_COLD)
    tamper(world, move.source, change)
    with pytest.raises(errors.FingerprintMismatch):
        lifecycle.run_move(world.stores, move.move_id, world.now, "test")
    assert not world.cold_rows()


@pytest.mark.slow
def test_a_unit_that_needs_several_readers_reaches_the_lake_unchanged(fresh_settings):
    with open_world(without_mongo(fresh_settings)) as world:
        for age in (900, 0):
            world.insert_day(days_ago(age))
        more = """INSERT INTO hot.market_bars SELECT symbol || '.' || n, market, timeframe, ts, open, high, low, close,
                      volume + n, amount, source FROM hot.market_bars, generate_series(1, 1000) n WHERE ts < %s"""
        with world.stores.hot.transaction("add", "symbols") as connection:
            execute(connection, more, (EARLIER,))
            statement = "SELECT symbol, ts, close, volume FROM {}market_bars"
            expected = sorted(fetch(connection, statement.format("hot.")))
        world.run(Transition.HOT_TO_WARM)
        assert world.run(Transition.COMPRESS, at=EARLIER)[0].bytes_after > 2 << 20
        assert [receipt.state for receipt in world.run(Transition.WARM_TO_COLD)] == [State.COMMITTED]
        assert sorted(tuple(row.values()) for row in query(world.stores, statement.format("")).to_pylist()) == expected


@pytest.mark.slow
def test_rewritten_segments_and_a_new_column_are_exported(world):
    world.run(Transition.COMPRESS, at=EARLIER)
    tamper(world, world.stores.ledger.units("market_bars")[0].location, "UPDATE {} SET segment = segment")
    with world.stores.hot.transaction("add", "a column") as connection:
        execute(connection, "ALTER TABLE hot.market_bars ADD lot integer DEFAULT 100")
    statement = "SELECT count(*) AS n, sum(lot) AS lots, sum(volume) AS volume FROM market_bars"
    install.install_dataset(world.stores, world.dataset)
    expected = [{"n": 120, "lots": 12_000, "volume": 114_000}]
    assert query(world.stores, statement).to_pylist() == expected
    assert [receipt.state for receipt in world.run(Transition.WARM_TO_COLD)] == [State.COMMITTED]
    assert query(world.stores, statement).to_pylist() == expected
