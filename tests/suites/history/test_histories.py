"""One short random history, and every history that once failed."""

import itertools

import pytest

from tests.suites.history import operations as op
from tests.suites.history.draw import draw_history
from tests.suites.history.kept import KEPT
from tests.suites.history.simulator import run_history
from tests.support.seeds import choose_seed


@pytest.fixture
def check(stack, session_prefect):
    def run(history):
        outcome = run_history(history, stack, session_prefect, print)
        if outcome.violation:
            raise outcome.violation
        return outcome.counts

    return run


def restores_after_a_cold_move(history):
    later = itertools.dropwhile(lambda one: getattr(one, "transition", "") != "warm-to-cold", history.operations)
    return any(isinstance(one, op.Restore) and len(one.stores) == 1 for one in later)


def test_a_short_random_history_with_a_restore(check):
    histories = (draw_history(seed, 24) for seed in itertools.count(choose_seed()))
    history = next(one for one in histories if "regions" not in one.world and restores_after_a_cold_move(one))
    counts = check(history)
    assert counts["restore"]
    assert counts["reconcile"]
    assert counts["queries checked"]


@pytest.mark.slow
def test_a_random_history_with_rows_that_wait(check):
    histories = (draw_history(seed, 40) for seed in itertools.count(choose_seed()))
    history = next(one for one in histories if "/ordinary" in one.world and "+when" in one.world)
    assert check(history)["waiting rows checked"]


@pytest.mark.slow
@pytest.mark.parametrize("name", KEPT)
def test_a_history_that_was_saved_as_a_regression_test_passes(name, check):
    assert not check(KEPT[name])["skipped"]


@pytest.mark.slow
def test_flows_back_up_move_expire_sweep_and_drill(check):
    steps = [op.Write(dataset, day, (0, 1)) for dataset in op.DATASETS for day in (-7, -30)]
    steps.append(op.Backup(1, by_flow=True))
    for transition in ("hot-to-warm", "warm-to-cold", "expire"):
        steps += [op.Move(dataset, transition, by_flow=True) for dataset in op.DATASETS]
    steps += [op.Wait(2), op.Sweep(by_flow=True), op.Drill(1, by_flow=True)]
    counts = check(op.History("regions", tuple(steps)))
    assert (counts["units: warm-to-cold"], counts["units: expire"], counts["flows: dr-drill"]) == (2, 2, 1)


@pytest.mark.slow
def test_reads_are_refused_after_a_killed_delete_but_moves_and_an_erasure_go_on(check):
    steps = []
    for dataset in op.DATASETS:
        steps += [op.Write(dataset, -7, (0, 1, 2)), op.Move(dataset, "hot-to-warm"), op.Move(dataset, "warm-to-cold")]
        steps += [op.Write(dataset, -6, (0, 1, 2)), op.Move(dataset, "hot-to-warm")]
        steps += [op.Kill(op.Delete(dataset, None, (0,)), 12), op.Move(dataset, "warm-to-cold")]
    steps += [op.Erase(1), *(op.Delete(dataset, None, (0,)) for dataset in op.DATASETS)]
    counts = check(op.History("one-database/ordinary+views", tuple(steps)))
    assert counts["killed: delete"] == 2
    assert counts["queries refused: unfinished work"] == 7


@pytest.mark.slow
def test_several_people_stay_erased_after_a_kill_and_a_restore(check):
    steps = []
    for dataset in op.DATASETS:
        steps += [op.Write(dataset, -7, (0, 1, 2, 3)), op.Write(dataset, -6, (1, 2))]
        steps += [op.Move(dataset, "hot-to-warm"), op.Move(dataset, "warm-to-cold"), op.Write(dataset, 0, (0, 2))]
    erasure = op.Erase(1, others=(2, 4))
    steps += [op.Backup(1), op.Kill(erasure, 30), erasure, op.Restore(1, (op.HOT_PG,)), op.Reconcile()]
    counts = check(op.History("one-database", tuple(steps)))
    assert counts["units: warm-to-cold"] == 4
    assert not counts["skipped"]


@pytest.mark.slow
@pytest.mark.parametrize(("dataset", "store"), [(op.TABLE, op.HOT_PG), (op.DOCUMENTS, op.HOT_MONGO)])
@pytest.mark.parametrize("last_move", ["hot-to-warm", "warm-to-cold"])
def test_a_reopened_row_survives_a_kill_and_a_restore_to_before_it_was_inserted_again(dataset, store, last_move, check):
    """The rows get the values 3 and 4, and the first then gets 5, with which it waits."""
    steps = [op.Write(dataset, -7, (0, 1)), op.Move(dataset, "hot-to-warm"), op.Move(dataset, last_move), op.Backup(1)]
    merge = op.Move(dataset, "merge")
    steps += [op.Write(dataset, -7, (0,)), op.Kill(merge, 12), op.Move(dataset, "hot-to-warm", by_flow=True)]
    steps += [op.Restore(1, (store,)), op.Reconcile(), merge, op.Fsck()]
    counts = check(op.History("two-databases/ordinary+when", tuple(steps)))
    assert counts["waiting rows checked"]
    assert (counts["units: merge"], counts["rows reported lost"]) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("dataset", "store"), [(op.TABLE, op.HOT_PG), (op.DOCUMENTS, op.HOT_MONGO)])
def test_a_reopened_row_that_has_moved_again_keeps_its_newer_value_after_a_restore(dataset, store, check):
    merge = op.Move(dataset, "merge")
    steps = [op.Write(dataset, -7, (0, 1)), op.Move(dataset, "hot-to-warm"), op.Backup(1)]
    steps += [op.Write(dataset, -7, (0,)), merge, op.Write(dataset, -7, (0,)), merge]
    counts = check(op.History("two-databases/ordinary+when", (*steps, op.Restore(1, (store,)), op.Reconcile(), merge)))
    assert (counts["units: merge"], counts["rows reported lost"]) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("world", ["one-database/ordinary+views+when+in-place", "regions/ordinary+in-place"])
def test_exports_in_place_with_kills_an_erasure_a_restore_and_a_failover(world, check):
    move = op.Move(op.TABLE, "hot-to-warm")
    steps = [op.Write(op.TABLE, -7, (0, 1, 2, 3)), op.Backup(1), op.Mirror()]
    steps += [op.Kill(move, 8), op.Write(op.TABLE, -7, (1,)), move, op.Backup(2), op.Erase(1)]
    steps += [op.Write(op.TABLE, -6, (0, 2)), op.Move(op.TABLE, "hot-to-warm", by_flow=True)]
    steps += [op.Failover(), op.Reconcile(), move, op.Backup(3), op.Write(op.TABLE, -5, (0, 3)), op.Kill(move, 9), move]
    steps += [op.Restore(3, (op.HOT_PG,)), op.Reconcile(), move, op.Fsck()]
    counts = check(op.History(world, tuple(steps)))
    assert counts["units: exported in place"] >= 2
    assert counts["rows reported lost"] == 2  # those of day -5, which were written after the restored time


OTHER_ACTORS = (op.Stage(is_copy=True), op.Staged(("install", "untier"), op.TABLE, -7), op.NewCluster())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "ending"), [("one-database/ordinary", OTHER_ACTORS), ("regions", ())], ids=["copies", "regions"]
)
def test_the_view_after_an_erasure_a_restore_and_a_failover(world, ending, check):
    steps = [op.EditPolicy(op.TABLE, "name"), op.Write(op.TABLE, -7, (0, 1, 2)), op.Move(op.TABLE, "hot-to-warm")]
    steps += [op.Move(op.TABLE, "warm-to-cold"), op.Backup(1), op.Erase(1), op.Restore(1, (op.HOT_PG,)), op.Reconcile()]
    steps += [op.Mirror(), op.Failover(), op.Reconcile(), *ending]
    counts = check(op.History(f"{world}+views", tuple(steps)))
    assert counts["units: warm-to-cold"]
    assert counts["views checked"] >= 7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "dataset"),
    [("two-databases", op.TABLE), ("one-database/ordinary", op.TABLE), ("one-database", op.DOCUMENTS)],
)
def test_a_killed_writer_of_a_unit_that_has_moved(world, dataset, check):
    unit = (dataset, -7)
    last_mode = "archival" if world == "two-databases" else "real_time"
    steps = [op.Write(*unit, (0, 1, 2, 3)), op.Move(dataset, "hot-to-warm"), op.KillWriter(*unit, (0, 1, 2, 3, 4))]
    steps += [op.Write(*unit, (0,)), op.Delete(*unit, (1,)), op.Erase(2), op.Replay()]
    steps += [op.KillWriter(*unit, (1,)), op.ClientWrite(*unit, (1, 3), ("analytical", last_mode))]
    steps += [op.Move(dataset, "hot-to-warm"), op.Move(dataset, "merge"), op.Replay()]
    counts = check(op.History(world, tuple(steps)))
    assert (counts["rows replayed"], counts["rows held back"], counts[f"writes: {last_mode}"]) == (2, 4, 1)
