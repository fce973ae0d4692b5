"""`fsck` finds each kind of damage, and reports nothing for consistent stores."""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO

import pytest

from tests.lifecycle.few_datasets import open_bars, prepared_bars
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.fsck import FSCK_REMEDIES, FindingCode
from tiering.settings import Settings
from tiering.stores.ledger.records import UnitRecord
from tiering.stores.postgres.connection import execute


def fill_every_tier(world: InstalledTable) -> None:
    for days in (0, 30, 31, 900):
        world.insert_day(days_ago(days))
    world.run()
    world.run()


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request, fill_every_tier) as opened:
        yield opened


def codes(world: InstalledTable, *, deep: bool = False) -> set[FindingCode]:
    return {finding.code for finding in run_fsck(world.stores, NOW, deep=deep).findings}


def cold(world: InstalledTable) -> UnitRecord:
    return next(r for r in world.stores.ledger.units(world.dataset.name) if r.tier == "cold")


def overwrite(world: InstalledTable, record: UnitRecord, data: bytes) -> None:
    client = world.stores.objects._client
    client.put_object(Bucket=world.stores.lake_bucket, Key=world.stores.key(record.location), Body=data)


@pytest.mark.slow
def test_consistent_stores_have_no_findings(world: InstalledTable) -> None:
    checked = run_fsck(world.stores, NOW, deep=True)
    assert checked.findings == ()
    assert checked.is_clean
    assert (checked.units, checked.objects, checked.rows) == (3, 1, 180)


@pytest.mark.slow
def test_consistent_stores_with_two_databases_have_no_findings(fresh_two_database_settings: Settings) -> None:
    with open_bars(fresh_two_database_settings) as opened:
        for days in (0, 30, 900):
            opened.insert_day(days_ago(days))
        opened.run()
        opened.run()
        assert run_fsck(opened.stores, NOW, deep=True).findings == ()


def test_missing_object_and_wrong_size(world: InstalledTable) -> None:
    record = cold(world)
    overwrite(world, record, b"PAR1")
    assert codes(world) == {FindingCode.WRONG_SIZE}
    world.stores.objects.delete([world.stores.key(record.location)])
    assert codes(world) == {FindingCode.MISSING_OBJECT}


def test_a_flipped_bit_is_found_by_the_deep_check(world: InstalledTable) -> None:
    record = cold(world)
    buffer = BytesIO()
    world.stores.objects.fetch(world.stores.key(record.location), buffer)
    data = bytearray(buffer.getvalue())
    data[len(data) // 2] ^= 1
    overwrite(world, record, bytes(data))
    assert codes(world) == set()
    assert codes(world, deep=True) == {FindingCode.WRONG_HASH}


def test_detached_and_unknown_warm_partitions(world: InstalledTable) -> None:
    with world.stores.warm.transaction("break", "a partition") as connection:
        warm = next(r for r in world.stores.ledger.units(world.dataset.name) if r.tier == "warm")
        execute(connection, f"ALTER TABLE warm.market_bars_packed DETACH PARTITION {warm.location}")
        execute(
            connection,
            "CREATE TABLE warm.by_hand PARTITION OF warm.market_bars FOR VALUES FROM ('2020-01-01') TO ('2020-01-02')",
        )
    assert codes(world) == {FindingCode.MISSING_TABLE, FindingCode.UNKNOWN_PARTITION}


def test_deep_check_finds_rows_deleted_externally(world: InstalledTable) -> None:
    warm = next(r for r in world.stores.ledger.units(world.dataset.name) if r.tier == "warm")
    with world.stores.warm.transaction("break", "a partition") as connection:
        execute(connection, f"ALTER TABLE {warm.location} DISABLE TRIGGER USER")
        execute(connection, f"DELETE FROM {warm.location} WHERE symbol = 'S1'")
    assert codes(world) == set()
    assert codes(world, deep=True) == {FindingCode.WRONG_ROWS}


def test_file_only_in_iceberg_or_only_in_the_ledger(world: InstalledTable) -> None:
    record = cold(world)
    world.stores.lake.publish(world.stores.lake.stage(world.dataset.name, remove=[record.location]))
    assert codes(world) == {FindingCode.NOT_IN_LAKE}
    with world.stores.warm.transaction("break", "the ledger") as connection:
        execute(connection, "UPDATE tiering.unit SET tier = 'expired', location = '' WHERE tier = 'cold'")
    assert codes(world) == {FindingCode.ORPHAN_OBJECT}
    assert run_fsck(world.stores, NOW).is_clean


@pytest.mark.slow
def test_a_stale_move_and_overdue_trash(world: InstalledTable) -> None:
    world.insert_day(days_ago(40))
    install.prepare_units(world.stores, world.dataset, NOW)
    lifecycle.begin_moves(world.stores, lifecycle.plan_dataset(world.stores, world.dataset, NOW))
    later = NOW.replace(year=2100)
    found = {finding.code for finding in run_fsck(world.stores, later).findings}
    assert found == {FindingCode.STALE_MOVE, FindingCode.OVERDUE_TRASH}


@pytest.mark.slow
def test_a_column_that_the_warm_table_lacks(world: InstalledTable) -> None:
    with world.stores.hot.transaction("drift", "the hot table") as connection:
        execute(connection, "ALTER TABLE hot.market_bars ADD COLUMN vwap numeric(18, 8)")
    assert codes(world) == {FindingCode.SCHEMA_DRIFT}


def test_every_kind_of_finding_names_a_remedy() -> None:
    assert set(FSCK_REMEDIES) == set(FindingCode)
