"""What is done with a lake table costs no more for the files and snapshots that it has already."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from tests.growth import calls
from tests.stores.objects.contract_objects import fetched
from tests.stores.test_lake import BEGIN, Bench, bench, outside_catalog, scanned
from tiering import errors
from tiering.backup.stores.lake import table_references
from tiering.stores.lake.catalog import FULL

pytestmark = pytest.mark.slow

__all__ = ["bench"]


def test_a_commit_copies_no_earlier_snapshot(bench: Bench) -> None:
    copies = []
    for day in range(8):
        file = bench.bars(BEGIN + timedelta(days=day))
        copies.append(calls(lambda file=file: bench.publish(file), "__deepcopy__"))
    assert copies[-1] == copies[2]
    assert len(bench.another_lake()._table("bars").metadata.snapshots) == 8


def test_many_snapshots_expire_with_as_few_searches_as_some(bench: Bench) -> None:
    def searches(count: int) -> int:
        for _ in range(count):
            bench.publish(bench.bars())
        return calls(
            lambda: bench.lake.expire_snapshots("bars", datetime.now(UTC) + timedelta(minutes=1)), "builtins.any"
        )

    assert searches(4) == searches(10)
    metadata = bench.another_lake()._table("bars").metadata
    assert [one.parent_snapshot_id for one in metadata.snapshots] == [None]
    assert [one.snapshot_id for one in metadata.snapshot_log] == [metadata.current_snapshot_id]
    assert scanned(bench.settings).num_rows == 140


def test_a_full_manifest_is_not_written_again_when_files_are_added(bench: Bench) -> None:
    def manifests() -> list[str]:
        table = bench.lake._table("bars")
        return [manifest.manifest_path for manifest in table.current_snapshot().manifests(table.io)]

    files = [bench.bars(count=1) for _ in range(FULL + 25)]
    bench.publish(*files[:FULL])
    (full,) = manifests()
    for file in files[FULL:]:
        bench.publish(file)
    assert full in manifests()
    assert len(manifests()) < 20, "the others are merged"
    with pytest.raises(errors.AlreadyExists):
        bench.publish(files[0])
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location]))
    assert set(bench.another_lake().files("bars")) == set(files[1:])
    assert scanned(bench.settings).num_rows == len(files) - 1


def test_a_new_file_is_looked_for_only_in_the_manifests_of_its_month(bench: Bench) -> None:
    files = [bench.bars(datetime(year, 1, 5, tzinfo=UTC)) for year in (1965, 1969, 1970, 2024, 2025)]
    for file in files:
        assert calls(lambda file=file: bench.publish(file), "fetch_manifest_entry") == 0
    for file in files:
        with pytest.raises(errors.AlreadyExists):
            bench.publish(bench.bars(), file)


def test_a_restore_reads_each_part_of_the_metadata_once(bench: Bench) -> None:
    files = [bench.bars(BEGIN + timedelta(days=day)) for day in range(4)]
    for file in files:
        bench.publish(file)
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location]))
    asked = []

    def read(location: str) -> bytes:
        asked.append(location)
        return fetched(bench.objects, bench.objects.key(location))

    needed = {one.location: one.is_needed for one in table_references(bench.lake.metadata_location("bars"), read)}
    assert needed.keys() == bench.lake.snapshot_files("bars")
    assert [needed[file.location] for file in files] == [False, True, True, True]
    assert len(asked) == len(set(asked))


def test_files_of_all_snapshots_are_listed_with_one_look_into_each_manifest(bench: Bench) -> None:
    looks = {}
    for count in range(1, 13):
        bench.publish(bench.bars(BEGIN + timedelta(days=count)))
        looks[count] = calls(lambda: bench.lake.snapshot_files("bars"), "data_files")
    assert looks[12] <= 4 * looks[3]


def test_a_commit_writes_as_much_in_a_long_table_as_in_a_short_one(bench: Bench) -> None:
    """Forty commits, so that manifests are merged twice: else each would list all manifests before it."""
    files = [bench.bars(BEGIN + timedelta(days=n)) for n in range(40)]
    for file in files:
        bench.publish(file)
    table = outside_catalog(bench.settings).load_table(("lake", "bars"))
    snapshot = table.current_snapshot()
    assert snapshot is not None
    assert len(snapshot.manifests(table.io)) < 25
    assert set(bench.another_lake().files("bars")) == set(files)
