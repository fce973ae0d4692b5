"""The cost of lake operations does not grow with a table's existing files and snapshots."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from tests.stores.objects.contract_objects import fetched
from tests.support.growth import calls
from tests.support.setups.lake_table import BEGIN, LakeWithTable, bench, outside_catalog, scanned
from tiering import errors
from tiering.backup.stores.lake import table_references
from tiering.stores.lake.catalog import MANIFEST_FILES_MAX

pytestmark = pytest.mark.slow

__all__ = ["bench"]


def test_a_commit_copies_no_earlier_snapshot(bench: LakeWithTable) -> None:
    copies = []
    for day in range(8):
        file = bench.bars(BEGIN + timedelta(days=day))
        copies.append(calls(lambda file=file: bench.publish(file), "__deepcopy__"))
    assert copies[-1] == copies[2]
    assert len(bench.another_lake()._load_table("bars").metadata.snapshots) == 8


def test_expiring_more_snapshots_takes_no_more_searches(bench: LakeWithTable) -> None:
    def searches(count: int) -> int:
        for _ in range(count):
            bench.publish(bench.bars())
        return calls(
            lambda: bench.lake.expire_snapshots("bars", datetime.now(UTC) + timedelta(minutes=1)), "builtins.any"
        )

    assert searches(4) == searches(10) > 0
    metadata = bench.another_lake()._load_table("bars").metadata
    assert [one.parent_snapshot_id for one in metadata.snapshots] == [None]
    assert [one.snapshot_id for one in metadata.snapshot_log] == [metadata.current_snapshot_id]
    assert scanned(bench.settings).num_rows == 140


def test_full_manifest_is_not_rewritten_on_append(bench: LakeWithTable) -> None:
    def manifests() -> list[str]:
        table = bench.lake._load_table("bars")
        return [manifest.manifest_path for manifest in table.current_snapshot().manifests(table.io)]

    files = [bench.bars(count=1) for _ in range(MANIFEST_FILES_MAX + 25)]
    bench.publish(*files[:MANIFEST_FILES_MAX])
    (full,) = manifests()
    for file in files[MANIFEST_FILES_MAX:]:
        bench.publish(file)
    assert full in manifests()
    assert len(manifests()) < 20, "the others are merged"
    with pytest.raises(errors.AlreadyExists):
        bench.publish(files[0])
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location]))
    assert set(bench.another_lake().files("bars")) == set(files[1:])
    assert scanned(bench.settings).num_rows == len(files) - 1


def test_duplicate_check_reads_only_manifests_of_the_same_month(bench: LakeWithTable) -> None:
    files = [bench.bars(datetime(year, 1, 5, tzinfo=UTC)) for year in (1965, 1969, 1970, 2024, 2025)]
    for file in files:
        assert calls(lambda file=file: bench.publish(file), "fetch_manifest_entry") == 0
    for file in files:
        with pytest.raises(errors.AlreadyExists):
            bench.publish(bench.bars(), file)


def test_restore_reads_each_metadata_object_once(bench: LakeWithTable) -> None:
    files = [bench.bars(BEGIN + timedelta(days=day)) for day in range(4)]
    for file in files:
        bench.publish(file)
    bench.lake.publish(bench.lake.stage("bars", remove=[files[0].location]))
    requested = []

    def read(location: str) -> bytes:
        requested.append(location)
        return fetched(bench.objects, bench.objects.key(location))

    needed = {one.location: one.is_needed for one in table_references(bench.lake.metadata_location("bars"), read)}
    assert needed.keys() == bench.lake.snapshot_files("bars")
    assert [needed[file.location] for file in files] == [False, True, True, True]
    assert len(requested) == len(set(requested))


def test_snapshot_files_reads_each_manifest_once(bench: LakeWithTable) -> None:
    reads = {}
    for count in range(1, 13):
        bench.publish(bench.bars(BEGIN + timedelta(days=count)))
        reads[count] = calls(lambda: bench.lake.snapshot_files("bars"), "data_files")
    assert 0 < reads[12] <= 4 * reads[3]


def test_commit_size_does_not_grow_with_the_table(bench: LakeWithTable) -> None:
    """Forty commits merge the manifests twice. Without merging, each commit would list all earlier manifests."""
    files = [bench.bars(BEGIN + timedelta(days=n)) for n in range(40)]
    for file in files:
        bench.publish(file)
    table = outside_catalog(bench.settings).load_table(("lake", "bars"))
    snapshot = table.current_snapshot()
    assert snapshot is not None
    assert len(snapshot.manifests(table.io)) < 25
    assert set(bench.another_lake().files("bars")) == set(files)
