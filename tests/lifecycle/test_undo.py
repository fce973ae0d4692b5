"""A unit of a table returns to its superseded copies with every row, whether its present copy exists or not."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.lifecycle.few_datasets import ONE, TWO, on, prepared_bars
from tests.support.overwrite import put_new_version
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago
from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.fsck import run_fsck
from tiering.lifecycle.plan.steps import MoveStep
from tiering.lifecycle.sweep import run_sweep
from tiering.lifecycle.undo.undo_requests import cancel_expiries
from tiering.lifecycle.undo.undo_unit import return_to_superseded, return_unit
from tiering.model import Span, Tier, Transition
from tiering.query.api import query
from tiering.stores.ledger.takeover import block_moves
from tiering.stores.postgres.connection import execute, fetch

DAY = days_ago(800)
LATER = NOW.replace(year=2200)
slow = pytest.mark.slow


def insert_two_days(world):
    world.insert_day(DAY)
    world.insert_day(days_ago(0))


@pytest.fixture
def world(request):
    with prepared_bars(request, insert_two_days) as opened:
        yield opened


def in_hot(world, statement, *parameters):
    with world.stores.hot.transaction("test", "hot") as connection:
        execute(connection, statement, parameters)


def correct(world, symbol, close):
    """Write a late row that replaces the first bar of a symbol, or adds one."""
    values = "(%s, 'US', '1m', %s, 10, 99, 1, %s, 1, 1, 'test')"
    in_hot(world, f"INSERT INTO hot.market_bars VALUES {values}", symbol, DAY, close)


def seen(world):
    return query(world.stores, "SELECT * FROM market_bars ORDER BY ALL").to_pylist()


def undo(world):
    return return_unit(world.stores, world.dataset, DAY, NOW, "test", "a mistake")


def tier(world):
    record = world.stores.ledger.unit("market_bars", DAY)
    return (record.tier, record.is_compressed) if record else (Tier.HOT, False)


def assert_consistent(world, rows):
    assert seen(world) == rows
    assert [f for f in run_fsck(world.stores, NOW, deep=True).findings if not f.is_note] == []


def under(world, **ages):
    """The same world under another policy."""
    return InstalledTable(world.stores, replace(world.dataset, policy=replace(world.dataset.policy, **ages)))


def expiring(world):
    return under(world, retention=Span(months=12))


@slow
@on(ONE, TWO)
def test_every_move_is_undone_in_turn_and_can_be_made_again(world):
    rows = seen(world)
    moves = (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD)

    def move():
        world.run(moves[0])
        under(world, warm_to_cold=None).run(moves[1])
        world.run(moves[2])

    move()
    expiring(world).run(Transition.EXPIRE)
    assert len(seen(world)) == 60
    expected = [(Tier.COLD, False), (Tier.WARM, True), (Tier.WARM, False)]
    for wanted in expected if world.stores.is_one_database else [*expected, (Tier.HOT, False)]:
        assert undo(world)
        assert tier(world) == wanted
        assert_consistent(world, rows)
    assert undo(world) is None
    move()
    assert not [one for one in run_sweep(world.stores, LATER, "test") if one.is_kept]
    assert tier(world) == (Tier.COLD, False)
    assert_consistent(world, rows)


def test_an_expired_warm_unit_returns_and_the_sweep_leaves_it_alone(world):
    rows = seen(world)
    world.run(Transition.HOT_TO_WARM)
    expiring(world).run(Transition.EXPIRE)
    assert undo(world).row_count == 60
    run_sweep(world.stores, LATER, "test")
    assert seen(world) == rows


@slow
@pytest.mark.parametrize(("world", "is_cold"), [(ONE, True), (TWO, False)], indirect=["world"])
def test_undoing_a_merge_gives_the_late_rows_back_and_keeps_newer_ones(world, is_cold):
    original = seen(world)
    world.run(Transition.HOT_TO_WARM)
    if is_cold:
        world.run(Transition.WARM_TO_COLD)
    for symbol in ("S1", "S2", "S9"):
        correct(world, symbol, 50)
    world.run(Transition.MERGE)
    correct(world, "S2", 60)
    lifecycle.run_moves(world.stores, world.begin(Transition.MERGE), NOW, "killed", [MoveStep.SEAL])
    correct(world, "S8", 70)
    rows = seen(world)

    assert undo(world).late_count == 3
    assert_consistent(world, rows)
    run_sweep(world.stores, LATER, "test")
    with world.stores.hot.transaction("read", "late") as connection:
        late = fetch(connection, "SELECT symbol, close FROM hot.market_bars_late WHERE ts = %s ORDER BY 1", (DAY,))
    assert late == [("S1", 50), ("S2", 60), ("S8", 70), ("S9", 50)]
    in_hot(
        world, "SET LOCAL tiering.late = 'replace'; DELETE FROM hot.market_bars WHERE ts = %s AND symbol <> 'S9'", DAY
    )
    world.run(Transition.MERGE)
    assert [row for row in seen(world) if row["symbol"] != "S9"] == original
    assert len(seen(world)) == len(original) + 1


@slow
def test_a_copy_follows_the_columns_that_changed_while_it_was_in_the_trash(world):
    world.run(Transition.HOT_TO_WARM)
    under(world, warm_to_cold=None).run(Transition.COMPRESS)
    correct(world, "S9", 50)
    world.run(Transition.MERGE)
    for change in ("RENAME open TO swap", "RENAME close TO open", "RENAME swap TO close", "ADD note text"):
        in_hot(world, f"ALTER TABLE hot.market_bars {change}")
    install.install_dataset(world.stores, world.dataset)
    rows = seen(world)
    assert undo(world)
    assert tier(world) == (Tier.WARM, True)
    assert seen(world) == rows


@slow
def test_a_leased_unit_and_a_damaged_object_are_refused(world):
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    correct(world, "S9", 50)
    (move_id,) = world.begin(Transition.MERGE)
    with world.stores.ledger.lease(move_id, "another run"), pytest.raises(errors.LeaseHeld):
        undo(world)
    old = world.stores.ledger.unit("market_bars", DAY)
    lifecycle.run_move(world.stores, move_id, NOW, "test")
    merged = world.stores.ledger.unit("market_bars", DAY)
    put_new_version(world.stores.objects, world.stores.key(old.location), b"x" * old.size_bytes)
    assert undo(world) is None
    assert world.stores.ledger.unit("market_bars", DAY) == merged


@slow
@pytest.mark.parametrize(
    ("world", "lost"),
    [(ONE, "object"), (ONE, "merged object"), (TWO, "both objects")],
    indirect=["world"],
)
def test_a_unit_whose_object_is_missing_returns_to_what_is_left(world, lost):
    world.run(Transition.HOT_TO_WARM)
    world.run(Transition.WARM_TO_COLD)
    if lost != "object":
        correct(world, "S1", 50)
        correct(world, "S9", 50)
        world.run(Transition.MERGE)
    stores = world.stores
    rows = seen(world)
    stores.objects.delete([stores.key(stores.ledger.unit("market_bars", DAY).location)])
    for item in stores.ledger.trash("market_bars") if lost.startswith("both") else ():
        if item.store == "lake":
            stores.objects.delete([stores.key(item.location)])

    assert all(one.is_kept for one in run_sweep(stores, LATER, "test") if "tier_trash" in one.location)
    assert return_to_superseded(stores, world.dataset, DAY, NOW, "test").recovered_count == len(rows) - 60
    assert seen(world) == rows
    for transition in (Transition.MERGE, Transition.WARM_TO_COLD):
        world.run(transition)
    run_sweep(stores, LATER, "test")
    assert tier(world) == (Tier.COLD, False)
    assert_consistent(world, rows)
    assert return_to_superseded(stores, world.dataset, DAY, NOW, "test") is None


@slow
def test_an_expired_unit_lives_again_with_its_late_rows_once_its_trash_is_gone(world):
    rows = seen(world)
    world.run(Transition.HOT_TO_WARM)
    expiring(world).run(Transition.EXPIRE)
    world.insert_day(DAY)
    assert not world.run(Transition.MERGE), "an undo could still bring back more rows"
    run_sweep(world.stores, LATER, "test")
    assert not expiring(world).run(Transition.MERGE)
    assert [receipt.row_count for receipt in world.run(Transition.MERGE)] == [60]
    assert tier(world) == (Tier.WARM, False)
    assert_consistent(world, rows)
    assert undo(world).late_count == 60
    assert tier(world) == (Tier.EXPIRED, False)
    assert seen(world) == rows


def test_a_scheduler_waits_for_an_undo_of_its_unit(world):
    world.run(Transition.HOT_TO_WARM)
    unit = world.stores.ledger.unit("market_bars", DAY).unit
    with ThreadPoolExecutor(1) as pool, world.stores.warm.transaction("undo", "test") as connection:
        assert block_moves(connection, unit, "undo") is None
        begun = pool.submit(world.begin, Transition.WARM_TO_COLD)
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
        while not fetch(connection, waiting):
            assert not begun.done()
    assert len(begun.result()) == 1


@slow
def test_an_expiry_that_a_stopped_run_left_open_is_cancelled_once_the_policy_is_corrected(world):
    world.run(Transition.HOT_TO_WARM)
    mistaken = expiring(world)
    mistaken.begin(Transition.EXPIRE)
    assert not world.run(Transition.WARM_TO_COLD)
    assert cancel_expiries(world.stores, mistaken.dataset, NOW, "test", "") == 0
    assert cancel_expiries(world.stores, world.dataset, NOW, "test", "") == 1
    assert world.run(Transition.WARM_TO_COLD)
    assert undo(world)


@slow
@on(TWO)
def test_an_undo_that_fails_between_the_two_databases_changes_no_answer_and_can_be_repeated(world):
    world.run(Transition.HOT_TO_WARM)
    correct(world, "S1", 50)
    world.run(Transition.MERGE)
    rows = seen(world)
    with world.stores.warm.transaction("read", "for long") as reader:
        execute(reader, "SELECT FROM warm.market_bars")
        with pytest.raises(errors.CommitConflict):
            undo(world)
    assert seen(world) == rows
    assert undo(world).late_count == 1
    assert_consistent(world, rows)
