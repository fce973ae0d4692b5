"""Files datasets: objects in a real bucket change storage class despite concurrent writes, deletes and kills."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from multiprocessing.connection import Connection

import pytest

from tests.support.children import GO, Child
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.file_dataset import POLICIES, InstalledFiles
from tests.support.wait import wait_until
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.install import install_schemas
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.lifecycle.undo.undo_unit import return_unit
from tiering.model import State, StorageClass, Tier, Transition
from tiering.policy.parser import parse_policies
from tiering.policy.spans import unit_bounds
from tiering.settings import Settings
from tiering.stores.opening import open_stores


@pytest.fixture
def files(fresh_settings: Settings) -> Iterator[InstalledFiles]:
    policies = parse_policies(POLICIES, "test")
    with open_stores(without_mongo(fresh_settings), policies) as stores:
        install_schemas(stores)
        dataset = lifecycle.require_dataset(stores, "charts")
        # All objects of a test must fall into one unit, which is one day.
        wait_until(lambda: f"{datetime.now(UTC):%H:%M}" != "23:59", "the next day")
        yield InstalledFiles(stores, dataset, unit_bounds(datetime.now(UTC), dataset.unit)[0])


@pytest.mark.slow
def test_objects_change_class_and_keep_their_age(files: InstalledFiles, caplog) -> None:
    for number in range(5):
        files.write(f"a{number}", b"x" * number, Metadata={"desk": "7"})
    assert files.plan(files.after(days=20)).moves == ()
    # Each run is later. The due class depends on the object's creation time, not on the time of its last copy.
    steps = [
        (35, StorageClass.STANDARD_IA, Tier.WARM),
        (200, StorageClass.GLACIER_IR, Tier.COLD),
        (740, StorageClass.DEEP_ARCHIVE, Tier.COLD),
    ]
    for days, storage_class, tier in steps:
        (receipt,) = files.run(files.after(days=days))
        assert (receipt.transition, receipt.state, receipt.row_count) == (Transition.ARCHIVE, State.COMMITTED, 5)
        assert set(files.classes().values()) == {storage_class}
        (unit,) = files.stores.ledger.units("charts")
        assert (unit.tier, unit.storage_class, unit.unit.begin) == (tier, storage_class, files.today)
        assert {row.storage_class for row in files.rows()} == {storage_class}
        assert all(row.created_at < files.after(days=1) for row in files.rows())
        assert files.plan(files.after(days=days)).moves == (), "nothing is due twice"
    assert caplog.text.count("bills each of these small files as 128 KB") == 2
    assert len(list(files.stores.files.versions("charts/"))) == 5
    assert [files.body(f"a{number}") for number in range(5)] == [b"x" * number for number in range(5)]
    assert files.stores.files._head("charts/a3")["Metadata"]["desk"] == "7"


def test_old_unit_goes_straight_to_its_class(files: InstalledFiles) -> None:
    files.write("a")
    files.run(files.after(days=800))
    assert files.classes() == {"a": "DEEP_ARCHIVE"}


@pytest.mark.slow
def test_objects_overwritten_or_deleted_meanwhile_are_skipped(files: InstalledFiles) -> None:
    for name in ("over", "gone", "kept", "early"):
        files.write(name)
    at = files.after(days=40)
    (move_id,) = files.begin(at)
    files.write("early", b"written before the seal, today")
    lifecycle.run_moves(files.stores, [move_id], at, "test", [MoveStep.SEAL])
    files.write("over", b"a new chart")
    files.stores.files._client.delete_object(Bucket=files.stores.files.bucket, Key="charts/gone")
    files.write("new", b"late")
    lifecycle.run_moves(files.stores, [move_id], at, "test", [MoveStep.COPY])
    lifecycle.run_moves(files.stores, [move_id], at, "test", [MoveStep.VERIFY])
    lifecycle.run_moves(files.stores, [move_id], at, "test", [MoveStep.COMMIT])
    assert files.classes() == {"early": "STANDARD_IA", "over": "STANDARD", "kept": "STANDARD_IA", "new": "STANDARD"}
    assert files.body("over") == b"a new chart"
    assert {row.key for row in files.rows()} == {"charts/early", "charts/kept"}
    # Both were created within the unit's range, so the unit moves again for them.
    (receipt,) = files.run(at)
    assert receipt.row_count == 4
    assert set(files.classes().values()) == {"STANDARD_IA"}
    assert files.body("over") == b"a new chart"


def test_unversioned_bucket_is_rejected(files: InstalledFiles, fresh_settings: Settings) -> None:
    with open_stores(
        fresh_settings.model_copy(update={"files_bucket": fresh_settings.backup_bucket}), files.stores.policies
    ) as stores:
        other = replace(files, stores=stores)
        stores.files._client.put_object(Bucket=stores.files.bucket, Key="charts/x", Body=b"x")
        with pytest.raises(errors.PermanentError, match="Enable versioning"):
            other.run(files.after(days=40))


@pytest.mark.slow
def test_expired_objects_are_deleted_only_by_the_sweep(files: InstalledFiles) -> None:
    for name in ("a", "b", "over"):
        files.write(name)
    at = files.after(days=5 * 366)
    files.run(files.after(days=40))
    (receipt,) = files.run(at)
    assert receipt.transition is Transition.EXPIRE
    assert len(files.classes()) == 3, "still within the undo window"
    assert files.run(at) == []
    kept = files.write("over", b"new")
    assert run_sweep(files.stores, at, "test") == []
    later = at + timedelta(days=2)
    (swept,) = run_sweep(files.stores, later, "test", dry_run=True)
    assert swept.store == "files"
    assert len(files.classes()) == 3
    assert [s.store for s in run_sweep(files.stores, later, "test")] == ["files"]
    assert [v.version_id for v in files.stores.files.versions("charts/")] == [kept]
    assert files.body("over") == b"new"
    assert run_sweep(files.stores, later, "test") == []


@pytest.mark.slow
@pytest.mark.parametrize("storage_class", ["STANDARD", "STANDARD_IA"])
def test_expired_objects_are_kept_once_the_expiry_is_undone(files: InstalledFiles, storage_class: str) -> None:
    files.write("a")
    if storage_class != "STANDARD":
        files.run(files.after(days=40))
    before = lifecycle.survey_dataset(files.stores, files.dataset)[0][0]
    at = files.after(days=5 * 366)
    files.run(at)
    assert return_unit(files.stores, files.dataset, before.unit.begin, at, "test", "a mistake")
    assert run_sweep(files.stores, at + timedelta(days=2), "test") == []
    (after,) = lifecycle.survey_dataset(files.stores, files.dataset)[0]
    assert (after.tier, after.row_count, files.classes()) == (before.tier, 1, {"a": storage_class})
    files.run(at)
    run_sweep(files.stores, at + timedelta(days=2), "test")
    assert files.classes() == {}


@pytest.mark.slow
def test_a_hold_keeps_objects_past_their_retention(files: InstalledFiles) -> None:
    files.write("a")
    at = files.after(days=5 * 366)
    files.run(files.after(days=800))
    (move_id,) = files.begin(at)
    files.stores.ledger.place_hold("charts", files.today, "case 12", "counsel")
    with pytest.raises(errors.HeldError, match="case 12"):
        lifecycle.run_move(files.stores, move_id, at, "test")
    assert run_sweep(files.stores, at + timedelta(days=9), "test") == []
    assert files.classes() == {"a": "DEEP_ARCHIVE"}
    files.stores.ledger.lift_hold("charts", files.today, "closed", "counsel")
    files.run(at)
    files.stores.ledger.place_hold("charts", None, "case 13", "counsel")
    assert run_sweep(files.stores, at + timedelta(days=9), "test") == [], "a hold placed in the undo window"
    assert files.classes() == {"a": "DEEP_ARCHIVE"}


def carry_out(line: Connection, settings: Settings, move_id: int, at: datetime) -> None:
    """Run one move in a separate process."""
    with open_stores(settings, parse_policies(POLICIES, "test")) as stores:
        line.send(GO)
        lifecycle.run_move(stores, move_id, at, "child")


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.1, 0.9])
def test_next_run_finishes_a_killed_move(files: InstalledFiles, fresh_settings: Settings, share: float) -> None:
    count = 40
    for number in range(count):
        files.write(f"k{number}", b"%d" % number)
    at = files.after(days=40)
    (move_id,) = files.begin(at)
    child = Child(carry_out, without_mongo(fresh_settings), move_id, at)
    try:
        assert child.hear() == GO

        def is_so_far() -> bool:
            is_alive = child.process.is_alive()
            is_there = sum(name != "STANDARD" for name in files.classes().values()) >= share * count
            assert is_alive or is_there, "the process exited too early"
            return is_there

        wait_until(is_so_far, "the child to change so many")
    finally:
        child.kill()
    changed = sum(name != "STANDARD" for name in files.classes().values())
    print("killed at", files.stores.ledger.read_move(move_id).state, "with", changed, "changed")
    files.write("k7", b"overwritten between the runs")
    receipt = lifecycle.run_move(files.stores, move_id, at, "test")
    assert receipt.state is State.COMMITTED
    expected = {f"k{number}": b"%d" % number for number in range(count)} | {"k7": b"overwritten between the runs"}
    assert {name: files.body(name) for name in files.classes()} == expected
    classes = files.classes()
    assert classes.pop("k7") == "STANDARD"
    assert set(classes.values()) == {"STANDARD_IA"}
    versions = [v.key for v in files.stores.files.versions("charts/")]
    assert sorted(versions) == sorted([f"charts/k{n}" for n in range(count)] + ["charts/k7"] * (len(versions) - count))
    assert all(row.created_at < files.after(days=1) for row in files.rows())


@pytest.mark.slow
def test_concurrent_runs_change_each_object_once(files: InstalledFiles) -> None:
    for number in range(20):
        files.write(f"a{number}")
    at = files.after(days=40)
    outcomes: list[object] = []

    def run() -> None:
        for move_id in files.begin(at):
            try:
                outcomes.append(lifecycle.run_move(files.stores, move_id, at, "test").state)
            except errors.LeaseHeld as exc:
                outcomes.append(type(exc))

    threads = [threading.Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert State.COMMITTED in outcomes
    assert set(files.classes().values()) == {"STANDARD_IA"}
    assert len(list(files.stores.files.versions("charts/"))) == 20
