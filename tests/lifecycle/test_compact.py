"""Compaction combines small lake files, and is undone as soon as one of their units changes."""

from __future__ import annotations

import hashlib
import io
import random
from collections.abc import Iterator
from datetime import timedelta
from decimal import Decimal
from multiprocessing.connection import Connection

import pytest

from tests.support.children import GO, kill_after
from tests.support.growth import calls
from tests.support.seeds import choose_seed
from tests.support.setups.document_dataset import open_documents, raw
from tests.support.setups.lake_table import outside_catalog
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, open_world, with_retention
from tiering import errors
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.maintenance.compact import CompactionResult, compact_dataset
from tiering.lifecycle.sweep import run_sweep
from tiering.model import Span, State, Transition
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.ledger.compacted import list_compacted
from tiering.stores.postgres.connection import execute

DAYS = (803, 802, 801, 800)
COLD = (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD)


@pytest.fixture
def world(fresh_settings: Settings) -> Iterator[InstalledTable]:
    with open_world(fresh_settings) as opened:
        for age in (*DAYS, 0):
            opened.insert_day(days_ago(age))
        for transition in COLD:
            for receipt in opened.run(transition):
                assert receipt.state is State.COMMITTED
        yield opened


def join(world: InstalledTable, **limits: int) -> list[CompactionResult]:
    return compact_dataset(world.stores, world.dataset, "test", **limits)


def published(world: InstalledTable) -> int:
    """Count the files that Iceberg readers open."""
    return len(world.stores.lake.files("market_bars"))


def rows(world: InstalledTable) -> list[dict[str, object]]:
    return query(world.stores, "SELECT * FROM market_bars ORDER BY ALL").to_pylist()


def in_iceberg(settings: Settings) -> int:
    return int(outside_catalog(settings).load_table(("lake", "market_bars")).scan().to_arrow().num_rows)


def late_row(world: InstalledTable, age: int) -> None:
    with world.stores.hot.transaction("late", "row") as connection:
        execute(
            connection,
            "INSERT INTO hot.market_bars VALUES ('S9', 'US', '1m', %s, 5, 6, 4, 5.5, 1, 1, 'test')",
            (days_ago(age),),
        )


def test_small_files_become_one_and_every_reader_sees_the_same_rows(
    world: InstalledTable, fresh_settings: Settings
) -> None:
    before = rows(world)
    units = world.stores.ledger.units("market_bars")
    assert published(world) == 4
    assert [one.files for one in compact_dataset(world.stores, world.dataset, "test", dry_run=True)] == [4]
    assert published(world) == 4, "a dry run changes nothing"
    [done] = join(world)
    assert (done.files, done.row_count) == (4, 240)
    assert published(world) == 1
    assert in_iceberg(fresh_settings) == 240
    assert rows(world) == before
    assert world.stores.ledger.units("market_bars") == units, "the units keep their own objects"
    assert join(world) == [], "nothing is left to do"
    assert run_fsck(world.stores, NOW, deep=True).findings == ()


@pytest.mark.slow
def test_a_query_reads_the_compacted_file_or_else_its_parts(world: InstalledTable) -> None:
    before = rows(world)
    objects = world.stores.objects
    [done] = join(world)
    one_day = f"SELECT count(*) AS n FROM market_bars WHERE ts < '{days_ago(802):%F}'"
    assert query(world.stores, one_day).to_pylist() == [{"n": 60}]
    key = objects.key(world.stores.ledger.units("market_bars")[2].location)
    with objects.open(key) as body:
        content = body.read()
    objects.delete([key])
    assert rows(world) == before, "without a part"
    objects.put_new(key, io.BytesIO(content), len(content), hashlib.sha256(content).hexdigest())
    objects.delete([objects.key(done.location)])
    assert rows(world) == before, "without the compacted file"
    run_sweep(world.stores, NOW + timedelta(days=400), "test")
    assert run_fsck(world.stores, NOW, deep=True).is_clean


@pytest.mark.slow
def test_the_ledger_is_read_as_often_for_two_groups_as_for_one(world: InstalledTable) -> None:
    largest = max(file.size_bytes for file in world.stores.lake.files("market_bars"))
    groups = []
    reads = calls(lambda: groups.extend(join(world, target_bytes=2 * largest)), "fingerprint_from_json")
    assert [group.files for group in groups] == [2, 2]
    assert reads == calls(lambda: groups.extend(join(world)), "fingerprint_from_json")
    assert [group.files for group in groups] == [2, 2, 4]


@pytest.mark.slow
def test_merge_splits_the_compacted_file_and_the_next_run_compacts_again(
    world: InstalledTable, fresh_settings: Settings
) -> None:
    join(world)
    late_row(world, 802)
    [receipt] = world.run(Transition.MERGE)
    assert receipt.state is State.COMMITTED
    assert published(world) == 4
    assert in_iceberg(fresh_settings) == 241
    assert run_fsck(world.stores, NOW).is_clean
    before = rows(world)
    assert [one.row_count for one in join(world)] == [241]
    assert published(world) == 1
    assert rows(world) == before


@pytest.mark.slow
def test_compacted_unit_expires_on_its_own_date(world: InstalledTable, fresh_settings: Settings) -> None:
    join(world)
    first = days_ago(803) + timedelta(days=1)
    later = first.replace(year=first.year + 3) + timedelta(hours=1)
    [receipt] = with_retention(world, Span(months=36)).run(Transition.EXPIRE, at=later)
    assert (receipt.unit.begin, receipt.state) == (days_ago(803), State.COMMITTED)
    assert published(world) == 3
    assert in_iceberg(fresh_settings) == 180


@pytest.mark.slow
def test_files_with_different_schemas_are_compacted(world: InstalledTable, fresh_settings: Settings) -> None:
    from tiering.lifecycle import install

    with world.stores.hot.transaction("alter", "by hand") as connection:
        execute(connection, "ALTER TABLE hot.market_bars ADD COLUMN venue text, ADD COLUMN lot uuid, ADD COLUMN fee "
                            "numeric(12, 2)")  # fmt: skip
    install.install_dataset(world.stores, world.dataset)
    with world.stores.hot.transaction("late", "row") as connection:
        execute(
            connection,
            """INSERT INTO hot.market_bars VALUES ('S9', 'US', '1m', %s, 5, 6, 4, 5.5, 1, 1, 'test', 'X',
               '6ec0bd7f-11c0-43da-975e-2a8ad9ebae0b', 1.25)""",
            (days_ago(801),),
        )
    assert [(r.state, r.problem) for r in world.run(Transition.MERGE)] == [(State.COMMITTED, "")]
    before = rows(world)
    assert [one.row_count for one in join(world)] == [241]
    assert rows(world) == before
    table = outside_catalog(fresh_settings).load_table(("lake", "market_bars")).scan().to_arrow()
    found = [table.column(name).drop_null().to_pylist() for name in ("venue", "fee")]
    assert found == [["X"], [Decimal("1.25")]]


@pytest.mark.slow
def test_documents_are_compacted(fresh_settings: Settings) -> None:
    with open_documents(fresh_settings) as world:
        wanted = [article for age in (400, 399, 398) for article in world.news(days_ago(age), 40)]
        world.insert(wanted)
        for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
            for receipt in world.run(transition):
                assert receipt.state is State.COMMITTED
        assert world.seen() == raw(wanted)
        files = len(world.stores.lake.files(world.dataset.name))
        [done] = compact_dataset(world.stores, world.dataset, "test")
        assert (done.files, done.row_count) == (files, 120)
        assert len(world.stores.lake.files(world.dataset.name)) == 1
        assert world.seen() == raw(wanted)
        assert compact_dataset(world.stores, world.dataset, "test") == []


@pytest.mark.slow
def test_a_damaged_part_is_refused_and_nothing_changes(world: InstalledTable) -> None:
    record = world.stores.ledger.units("market_bars")[1]
    key = world.stores.key(record.location)
    client = world.stores.objects._client
    body = bytearray(client.get_object(Bucket=world.stores.lake_bucket, Key=key)["Body"].read())
    body[len(body) // 2] ^= 1
    client.put_object(Bucket=world.stores.lake_bucket, Key=key, Body=bytes(body))
    with pytest.raises(errors.CorruptCopy, match="sha256"):
        join(world)
    assert published(world) == 4


@pytest.mark.slow
def test_kill_never_loses_or_duplicates_rows(fresh_settings: Settings, world: InstalledTable) -> None:
    before = rows(world)
    seed = choose_seed()
    dice = random.Random(seed)
    for _ in range(4):
        assert not kill_after(dice.uniform(0, 1.5), loop_until_killed, fresh_settings)
        assert in_iceberg(fresh_settings) == 240
        assert rows(world) == before
    join(world)
    assert published(world) == 1
    with world.stores.warm.transaction("list", "joined") as connection:
        assert len(list_compacted(connection, "market_bars")) == 1
    assert run_fsck(world.stores, NOW, deep=True).is_clean


def loop_until_killed(line: Connection, settings: Settings) -> None:
    """Compact in groups of two and of four, alternately, until the process is killed."""
    with open_world(settings) as world:
        size = world.stores.ledger.units("market_bars")[0].size_bytes
        line.send(GO)
        while True:
            join(world, target_bytes=2 * size + size // 2)
            join(world)
