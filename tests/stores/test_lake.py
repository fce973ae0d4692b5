"""The Iceberg lake on real PostgreSQL and S3 servers: staging, the transactional pointer swap, and readers."""

from __future__ import annotations

import hashlib
import io
import threading
import uuid
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from pydantic import SecretStr
from pyiceberg.expressions import EqualTo

from tests.support.iceberg_reader import read_iceberg_rows
from tests.support.setups.lake_table import (
    BARS,
    BEGIN,
    DAY,
    LakeWithTable,
    bar_rows,
    bench,
    open_lake,
    outside_catalog,
    scanned,
)
from tests.support.wait import wait_until
from tiering import errors
from tiering.model import Column, Kind, Span
from tiering.settings import Settings
from tiering.stores.lake.file import LakeFile
from tiering.stores.lake.tables import StagedCommit

__all__ = ["bench"]


def test_server_failure_during_a_catalog_query_is_transient(bench: LakeWithTable) -> None:
    """The catalog connects through SQLAlchemy. Its errors must be mapped too, or nothing retries."""
    found: list[BaseException] = []

    def query_catalog() -> None:
        try:
            bench.lake.metadata_location("bars")
        except errors.TieringError as exc:
            found.append(exc)

    waiting = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with bench.connect() as holder, bench.connect() as other, holder.cursor() as lock, other.cursor() as cursor:
        other.autocommit = True
        lock.execute("LOCK TABLE tiering.iceberg_tables IN ACCESS EXCLUSIVE MODE")
        thread = threading.Thread(target=query_catalog)
        thread.start()
        wait_until(lambda: cursor.execute(waiting) or cursor.fetchone())
        cursor.execute(f"SELECT pg_terminate_backend(pid) FROM ({waiting}) AS waiting")
        thread.join(timeout=30)
    assert [type(exc) for exc in found] == [errors.StoreUnavailable]
    assert bench.lake.metadata_location("bars")


def test_catalog_accepts_the_connection_strings_of_the_driver(bench: LakeWithTable) -> None:
    with bench.connect() as connection:
        dsn = f"{connection.dsn} password={connection.info.password}"
    settings = bench.settings.model_copy(update={"warm_pg_url": SecretStr(dsn)})
    assert open_lake(settings).metadata_location("bars") == bench.lake.metadata_location("bars")


@pytest.mark.slow
def test_commit_is_visible_when_the_transaction_commits(bench: LakeWithTable) -> None:
    file = bench.bars()
    before = bench.lake.metadata_location("bars")
    staged = bench.lake.stage("bars", add=[file])
    assert staged == StagedCommit("bars", before, staged.new_location)
    with bench.connect() as connection:
        bench.lake.apply(connection, staged)
        assert bench.lake.metadata_location("bars") == before
        assert bench.lake.files("bars") == ()
    assert bench.lake.metadata_location("bars") == staged.new_location
    assert bench.lake.files("bars") == bench.another_lake().files("bars") == (file,)
    assert scanned(bench.settings).num_rows == 10


@pytest.mark.slow
def test_a_rollback_changes_nothing_and_the_stage_can_be_repeated(bench: LakeWithTable) -> None:
    first = bench.bars()
    second = bench.bars(BEGIN + timedelta(days=1))
    bench.publish(first)
    before = bench.lake.metadata_location("bars")
    connection = bench.connect()
    bench.lake.apply(connection, bench.lake.stage("bars", add=[second]))
    connection.rollback()
    assert bench.lake.metadata_location("bars") == before
    assert bench.lake.files("bars") == (first,)
    assert scanned(bench.settings).num_rows == 10
    bench.lake.apply(connection, bench.lake.stage("bars", add=[second]))
    connection.commit()
    connection.close()
    assert set(bench.lake.files("bars")) == {first, second}
    assert scanned(bench.settings).num_rows == 20


@pytest.mark.slow
def test_one_of_two_concurrent_commits_must_stage_again(bench: LakeWithTable) -> None:
    first = bench.bars()
    second = bench.bars(BEGIN + timedelta(days=1))
    staged = bench.lake.stage("bars", add=[first]), bench.another_lake().stage("bars", add=[second])
    holder = bench.connect()
    waiter = bench.connect()
    bench.lake.apply(holder, staged[0])
    outcome: list[BaseException] = []

    def commit_second() -> None:
        try:
            bench.lake.apply(waiter, staged[1])  # waits for the holder's row lock
        except errors.CommitConflict as exc:
            outcome.append(exc)

    thread = threading.Thread(target=commit_second)
    thread.start()
    wait_for_lock(bench)
    holder.commit()
    thread.join()
    waiter.rollback()
    assert [type(found) for found in outcome] == [errors.CommitConflict]
    bench.lake.apply(waiter, bench.lake.stage("bars", add=[second]))
    waiter.commit()
    for connection in (holder, waiter):
        connection.close()
    assert set(bench.lake.files("bars")) == {first, second}


def wait_for_lock(bench: LakeWithTable) -> None:
    """Wait until a session in this database is waiting for a lock."""
    query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with bench.connect() as connection, connection.cursor() as cursor:
        wait_until(lambda: cursor.execute(query) or cursor.fetchone()[0], "somebody waits for the pointer's row")


def test_duckdb_and_pyiceberg_read_the_same_rows(bench: LakeWithTable) -> None:
    rows = bar_rows(BEGIN, 50) + bar_rows(BEGIN + timedelta(days=1), 50)
    bench.publish(bench.write(rows[:50]), bench.write(rows[50:]))
    location = bench.lake.metadata_location("bars")
    query = "SELECT symbol, ts, close, volume FROM iceberg_scan($1) ORDER BY ts"
    seen_by_duckdb = read_iceberg_rows(bench.objects, query, [location])
    one_day = "SELECT count(*) FROM iceberg_scan($1) WHERE ts >= $2"
    assert read_iceberg_rows(bench.objects, one_day, [location, BEGIN + timedelta(days=1)])[0] == (50,)
    table = scanned(bench.settings).sort_by("ts")
    assert table.column_names == ["symbol", "ts", "close", "volume", "_exact"]
    seen_by_pyiceberg = [tuple(row.values())[:4] for row in table.to_pylist()]
    assert seen_by_pyiceberg == [tuple(row.values()) for row in rows]
    assert [(s, ts.astimezone(UTC), c, v) for s, ts, c, v in seen_by_duckdb] == seen_by_pyiceberg


@pytest.mark.slow
def test_partial_row_group_bounds_do_not_prune_a_file(bench: LakeWithTable) -> None:
    """Arrow omits min and max for strings above 4 KB, so only some row groups have bounds."""
    rows = bar_rows(BEGIN, 6)
    for row, symbol in zip(rows, ("m", "n", "a", "z" * 5000, None, None), strict=True):
        row["symbol"] = symbol
    bench.publish(bench.write(rows, group_rows=2))
    table = outside_catalog(bench.settings).load_table(("lake", "bars"))
    (file,) = [task.file for task in table.scan().plan_files()]
    kept = {column.name for column in BARS if column.field_id in file.lower_bounds}
    assert kept == {"ts", "close", "volume"}, "the others' bounds stay"
    location = bench.lake.metadata_location("bars")
    for symbol in ("a", "m", "z" * 5000):
        statement = "SELECT count(*) FROM iceberg_scan($1) WHERE symbol = $2"
        assert read_iceberg_rows(bench.objects, statement, [location, symbol])[0] == (1,)
        assert table.scan(row_filter=EqualTo("symbol", symbol)).to_arrow().num_rows == 1


EVERY_KIND: dict[Kind, Any] = {
    Kind.BOOL: True,
    Kind.INT2: 7,
    Kind.INT4: -7,
    Kind.INT8: 2**40,
    Kind.FLOAT4: 0.5,
    Kind.FLOAT8: 1.25,
    Kind.DECIMAL: Decimal("12345678901234567890.12"),
    Kind.TEXT: "emoji 🦆",
    Kind.BYTES: b"\x01\xff",
    Kind.DATE: date(2024, 1, 5),
    Kind.TIMESTAMP: datetime(2024, 1, 5, 1, 2, 3, 4),
    Kind.TIMESTAMPTZ: BEGIN,
    Kind.UUID: uuid.UUID(int=7).bytes,
    Kind.EXACT_TEXT: "{1,2}",
}


@pytest.mark.slow
def test_every_column_kind_is_supported(bench: LakeWithTable) -> None:
    kinds = list(Kind)
    digits = {Kind.DECIMAL: (38, 2)}
    columns = tuple(
        Column(kind.value, "any", kind, *digits.get(kind, ()), field_id=n + 1) for n, kind in enumerate(kinds)
    )
    bench.lake.ensure_table("kinds", columns, DAY, "timestamptz")
    row = {kind.value: EVERY_KIND[kind] for kind in kinds}
    nothing = {kind.value: None for kind in kinds} | {"timestamptz": BEGIN, "_exact": '{"decimal": "NaN"}'}
    file = bench.write([row, nothing], columns, "kinds")
    bench.lake.publish(bench.lake.stage("kinds", add=[file]))
    found = read_iceberg_rows(
        bench.objects,
        "SELECT t FROM iceberg_scan($1) t ORDER BY bool NULLS LAST",
        [bench.lake.metadata_location("kinds")],
    )
    (first,), (second,) = found
    expected = row | {"uuid": uuid.UUID(int=7), "_exact": None}
    assert first == expected
    assert second == {"_exact": '{"decimal": "NaN"}'} | nothing
    read = scanned(bench.settings, "kinds").to_pylist()[0]
    assert read | {"uuid": uuid.UUID(int=7)} == expected


def test_field_ids_are_preserved(bench: LakeWithTable) -> None:
    schema = outside_catalog(bench.settings).load_table(("lake", "bars")).schema()
    ids = {field.name: field.field_id for field in schema.fields}
    assert ids == {"symbol": 1, "ts": 2, "close": 4, "volume": 7, "_exact": 1000}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "partition"),
    [
        (DAY, "ts_month"),
        (Span(hours=8), "ts_month"),
        (Span(hours=7), ""),
        (Span(days=7), ""),
        (Span(months=1), "ts_month"),
        (Span(months=3), ""),
        (Span(months=12), "ts_year"),
        (Span(months=24), ""),
    ],
)
def test_no_unit_straddles_a_partition(bench: LakeWithTable, unit: Span, partition: str) -> None:
    dataset = f"bars_{str(unit)}"
    bench.lake.ensure_table(dataset, BARS, unit, "ts")
    spec = outside_catalog(bench.settings).load_table(("lake", dataset)).spec()
    assert [field.name for field in spec.fields] == [partition][: bool(partition)]
    file = bench.bars()
    bench.lake.publish(bench.lake.stage(dataset, add=[file]))
    assert bench.lake.files(dataset) == (file,)


@pytest.mark.slow
def test_concurrent_callers_create_and_evolve_a_table_once(fresh_settings: Settings) -> None:
    grown = (*BARS, Column("source", "text", Kind.TEXT, field_id=9))
    start = threading.Barrier(4)
    problems = []

    def ensure() -> None:
        lake = open_lake(fresh_settings)
        try:
            for columns in (BARS, grown):
                start.wait()
                lake.ensure_table("bars", columns, DAY, "ts")
        except errors.TieringError as exc:
            problems.append(exc)
        lake.close()

    threads = [threading.Thread(target=ensure) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert problems == []
    lake = open_lake(fresh_settings)
    assert lake.datasets() == ("bars",)
    assert lake.exists("bars")
    assert not lake.exists("rabs")
    table = outside_catalog(fresh_settings).load_table(("lake", "bars"))
    assert [len(schema.fields) for schema in table.schemas().values()] == [5, 6]


@pytest.mark.slow
def test_a_new_column_reaches_the_table_and_old_files_stay_readable(bench: LakeWithTable) -> None:
    bench.publish(bench.bars())
    grown = (*BARS[:3], replace(BARS[3], kind=Kind.INT8), Column("source", "text", Kind.TEXT, field_id=9))
    assert bench.lake.evolve("bars", grown)
    assert not bench.lake.evolve("bars", grown)
    rows = [row | {"source": "feed", "volume": 2**40} for row in bar_rows(BEGIN + timedelta(days=1), 5)]
    bench.lake.publish(bench.lake.stage("bars", add=[bench.write(rows, grown)]))
    table = scanned(bench.settings).sort_by("ts")
    assert table["source"].to_pylist() == [None] * 10 + ["feed"] * 5
    assert table["volume"].to_pylist() == [*range(10), *[2**40] * 5]
    query = "SELECT count(source), sum(volume)::BIGINT FROM iceberg_scan($1)"
    seen = read_iceberg_rows(bench.objects, query, [bench.lake.metadata_location("bars")])[0]
    assert seen == (5, 45 + 5 * 2**40)


@pytest.mark.slow
def test_dropped_column_stays_for_old_files(bench: LakeWithTable) -> None:
    bench.publish(bench.bars())
    assert not bench.lake.evolve("bars", BARS[:3])
    assert scanned(bench.settings).column_names == ["symbol", "ts", "close", "volume", "_exact"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changed",
    [
        replace(BARS[2], kind=Kind.TEXT),
        replace(BARS[2], scale=4),
        replace(BARS[2], precision=9),
        replace(BARS[2], field_id=12),
        replace(BARS[2], field_id=0),
        replace(BARS[2], field_id=1000),
    ],
)
def test_incompatible_schema_change_is_rejected(bench: LakeWithTable, changed: Column) -> None:
    before = bench.lake.metadata_location("bars")
    with pytest.raises(errors.SchemaMismatch, match="bars"):
        bench.lake.ensure_table("bars", (*BARS[:2], changed, BARS[3]), DAY, "ts")
    assert bench.lake.metadata_location("bars") == before


@pytest.mark.slow
def test_a_swap_replaces_one_file(bench: LakeWithTable) -> None:
    old = bench.bars()
    other = bench.bars(BEGIN + timedelta(days=1))
    bench.publish(old, other)
    new = bench.bars(count=12)
    bench.lake.publish(bench.lake.stage("bars", add=[new], remove=[old.location]))
    assert set(bench.lake.files("bars")) == {new, other}
    assert scanned(bench.settings).num_rows == 22
    assert old.location in bench.lake.snapshot_files("bars")
    with pytest.raises(errors.NotFound, match="is not in lake table bars"):
        bench.lake.stage("bars", add=[bench.bars()], remove=[old.location])


@pytest.mark.slow
def test_a_removed_file_is_gone_for_readers(bench: LakeWithTable) -> None:
    files = [bench.bars(BEGIN + timedelta(days=n)) for n in range(3)]
    bench.publish(*files)
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location, files[2].location]))
    assert bench.lake.files("bars") == (files[1],)
    bench.lake.publish(bench.lake.stage("bars", remove=[files[1].location]))
    assert bench.lake.files("bars") == ()
    assert scanned(bench.settings).num_rows == 0
    with pytest.raises(errors.NotFound):
        bench.lake.stage("bars", remove=[files[1].location])
    assert all(bench.objects.stat(bench.objects.key(file.location)) for file in files)


@pytest.mark.slow
def test_invalid_files_are_rejected(bench: LakeWithTable) -> None:
    file = bench.bars()
    bench.publish(file)
    before = bench.lake.metadata_location("bars")
    two_months = bench.write(bar_rows(BEGIN, 1) + bar_rows(BEGIN + timedelta(days=31), 1))
    stranger = bench.write([{"ts": BEGIN, "mood": "good"}], (BARS[1], Column("mood", "text", Kind.TEXT, field_id=5)))
    bench.objects.put_new("lake/bars/no.parquet", io.BytesIO(b"none"), 4, hashlib.sha256(b"none").hexdigest())
    for wrong, family in [
        (file, errors.AlreadyExists),
        (replace(bench.bars(), row_count=11), errors.CorruptCopy),
        (replace(bench.bars(), size_bytes=11), errors.CorruptCopy),
        (LakeFile(bench.objects.location("lake/bars/no.parquet"), 4, 1), errors.CorruptCopy),
        (LakeFile(bench.objects.location("lake/bars/none.parquet"), 4, 1), errors.NotFound),
        (two_months, errors.SchemaMismatch),
        (stranger, errors.SchemaMismatch),
    ]:
        with pytest.raises(family) as caught:
            bench.lake.stage("bars", add=[wrong])
        assert caught.value.subject == wrong.location
    assert bench.lake.metadata_location("bars") == before
    with pytest.raises(errors.NotFound, match="has no lake table"):
        bench.lake.stage("rabs", add=[file])


@pytest.mark.slow
def test_a_crash_between_stage_and_apply_leaves_only_orphans(bench: LakeWithTable) -> None:
    bench.publish(bench.bars())
    named = bench.lake.snapshot_files("bars")
    prefix = bench.lake.metadata_prefix("bars")
    stored = {bench.objects.location(found.key) for found in bench.objects.list(prefix)}
    assert stored <= named
    abandoned = bench.lake.stage("bars", add=[bench.bars(BEGIN + timedelta(days=1))])
    again = bench.another_lake()
    orphans = {bench.objects.location(found.key) for found in bench.objects.list(prefix)} - stored
    assert abandoned.new_location in orphans
    assert again.snapshot_files("bars") == named
    bench.objects.delete(bench.objects.key(location) for location in orphans)
    again.publish(again.stage("bars", add=[bench.bars(BEGIN + timedelta(days=2))]))
    assert scanned(bench.settings).num_rows == 20


@pytest.mark.slow
def test_expired_snapshots_release_their_objects(bench: LakeWithTable) -> None:
    files = [bench.bars(BEGIN + timedelta(days=n)) for n in range(4)]
    for file in files:
        bench.publish(file)
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location]))
    everything = bench.lake.snapshot_files("bars")
    assert bench.lake.expire_snapshots("bars", BEGIN) == 0
    assert bench.lake.expire_snapshots("bars", datetime.now(UTC) + timedelta(minutes=1)) == 4
    left = bench.lake.snapshot_files("bars")
    assert files[0].location in everything - left
    assert {file.location for file in files[1:]} <= left
    bench.objects.delete(bench.objects.key(location) for location in everything - left)
    assert scanned(bench.settings).num_rows == 30
    with pytest.raises(ValueError, match="time zone"):
        bench.lake.expire_snapshots("bars", datetime(2024, 1, 1))


def test_unreachable_or_denied_database_is_reported(bench: LakeWithTable) -> None:
    url = bench.settings.warm_pg_url.get_secret_value()
    away = bench.settings.model_copy(update={"warm_pg_url": SecretStr("postgresql://u:hunter2@127.0.0.1:9/none")})
    with pytest.raises(errors.StoreUnavailable) as caught:
        open_lake(away).files("bars")
    assert "hunter2" not in f"{caught.value} {caught.value.__cause__!r}"
    missing = bench.settings.model_copy(update={"warm_pg_url": SecretStr(url.rsplit("/", 1)[0] + "/no_such_database")})
    with pytest.raises(errors.NotFound):
        open_lake(missing).files("bars")
