"""The model rejects wrong answers, a history can be pasted, and shrinking finds the operations that matter."""

from contextlib import suppress
from copy import deepcopy
from itertools import combinations

import pytest

from tests.suites.history import operations as op
from tests.suites.history.draw import draw_history
from tests.suites.history.model import Key, Model, Violation
from tests.suites.history.operations import DOCUMENTS, HOT_MONGO, HOT_PG, LAKE, STORES, TABLE, WARM_PG
from tests.suites.history.shrink import shrink

DAY = -5
ROW = Key(TABLE, DAY, "a")
DOCUMENT = Key(DOCUMENTS, DAY, "a")


def observe(model, key, *values):
    model.observe(key.dataset, [key.day], [(key, value) for value in values])


@pytest.mark.parametrize(("values", "rule"), [((), "missing"), ((1,), "wrong value"), ((2, 2), "doubled")])
def test_a_corrected_row_must_be_returned_once_with_its_last_value(values, rule):
    model = Model()
    model.write(ROW)
    observe(model, ROW, model.write(ROW))
    with pytest.raises(Violation, match=rule):
        observe(model, ROW, *values)


def test_a_row_may_expire_only_without_a_hold_and_then_stays_away():
    model = Model(today=20, holds={(TABLE, None)})
    value = model.write(ROW)
    model.may_expire(TABLE)
    with pytest.raises(Violation, match="held row is missing"):
        observe(model, ROW)
    model.holds.clear()
    model.may_expire(TABLE)
    observe(model, ROW)
    with pytest.raises(Violation, match="came back"):
        observe(model, ROW, value)


def write(model, key):
    value = model.write(key)
    model.finish_operation({key}, by_application=True)
    return value


def write_and_move(model, key):
    value = write(model, key)
    model.may_move([key])
    model.finish_operation(set())
    return value


def delete_tiered(model, key):
    model.delete([key], number=1)
    model.finish_operation(set())


def accepted(model, key, stores, point, named=()):
    """Return the values of a row that a query may give after a restore and a reconcile. None stands for no row."""
    model = deepcopy(model)
    model.restore(set(stores), point)
    model.reconcile(set(named), accept_loss=True)
    values = set()
    for value in (None, *model.written[key]):
        with suppress(Violation):
            observe(deepcopy(model), key, *[value] * bool(value))
            values.add(value)
    return values


EVERY_RESTORE = [stores for size in range(1, len(STORES) + 1) for stores in combinations(STORES, size)]


@pytest.mark.parametrize("key", [ROW, DOCUMENT])
def test_a_row_that_was_deleted_before_the_backup_must_not_come_back_unless_its_range_is_named(key):
    model = Model()
    value = write_and_move(model, key)
    delete_tiered(model, key)
    point = model.present()
    for stores in EVERY_RESTORE:
        assert accepted(model, key, stores, point) == {None}
        assert accepted(model, key, stores, point, [(key.dataset, DAY + 1)]) == {None}
        assert accepted(model, key, stores, point, [(key.dataset, DAY)]) == {None, value}


def test_a_delete_by_the_application_is_rolled_back_only_with_the_hot_store():
    model = Model()
    value = write_and_move(model, DOCUMENT)
    point = model.present()
    write(model, DOCUMENT)
    model.only_in_hot_store([DOCUMENT])
    model.delete_own([DOCUMENT])
    model.finish_operation(set(), by_application=True)
    for stores in EVERY_RESTORE:
        assert accepted(model, DOCUMENT, stores, point) == {value if HOT_MONGO in stores else None}


def test_a_delete_of_a_tiered_row_is_rolled_back_only_with_the_ledger():
    model = Model()
    value = write_and_move(model, ROW)
    point = model.present()
    delete_tiered(model, ROW)
    assert accepted(model, ROW, {HOT_PG, LAKE}, point) == {None}
    assert accepted(model, ROW, {HOT_PG, WARM_PG}, point) == {value}
    assert accepted(model, ROW, {WARM_PG}, point) == {None, value}


def test_a_later_write_outlives_a_restore_of_the_hot_store_only_if_it_has_moved():
    model = Model()
    first = write_and_move(model, ROW)
    point = model.present()
    second = write_and_move(model, ROW)
    third = write(model, ROW)
    assert accepted(model, ROW, {HOT_PG}, point) == {first, second}
    assert accepted(model, ROW, {HOT_PG, WARM_PG}, point) == {first}
    assert accepted(model, ROW, {WARM_PG, LAKE}, point) == {third}


def test_a_named_range_excuses_a_loss_only_if_a_copy_may_have_been_destroyed():
    model = Model()
    point = model.present()
    value = write_and_move(model, DOCUMENT)
    assert accepted(model, DOCUMENT, {LAKE}, point, [(DOCUMENTS, DAY)]) == {value}
    model.sweeps += 1
    assert accepted(model, DOCUMENT, {LAKE}, point) == {value}
    assert accepted(model, DOCUMENT, {LAKE}, point, [(DOCUMENTS, None)]) == {value}
    assert accepted(model, DOCUMENT, {LAKE}, point, [(DOCUMENTS, DAY)]) == {None, value}
    assert accepted(model, DOCUMENT, {LAKE, WARM_PG}, point, [(DOCUMENTS, None)]) == {None, value}


def test_an_erased_row_must_not_come_back_even_in_a_named_range():
    model = Model()
    write_and_move(model, ROW)
    point = model.present()
    model.finish_erasure(ROW.person)
    model.finish_operation(set())
    for stores in EVERY_RESTORE:
        assert accepted(model, ROW, stores, point, [(TABLE, DAY)]) == {None}


def test_after_the_loss_of_the_ledger_a_moved_row_must_be_there_or_be_named():
    model = Model()
    write_and_move(model, ROW)
    model.lose_ledger()
    silent = deepcopy(model)
    model.reconcile({(TABLE, DAY)})
    observe(model, ROW)
    silent.reconcile(set())
    with pytest.raises(Violation, match="missing"):
        observe(silent, ROW)


def test_a_printed_history_is_python_source():
    history = draw_history(1, 500)
    assert eval(str(history), vars(op).copy()) == history == draw_history(1, 500)


def test_every_operation_is_drawn():
    drawn = {type(operation) for seed in range(10, 14) for operation in draw_history(seed, 500).operations}
    assert drawn == set(op.Operation.__subclasses__())


def test_both_the_flow_and_the_command_are_drawn():
    drawn = [operation for seed in range(0, 100, 10) for operation in draw_history(seed, 100).operations]
    for kind in (op.Move, op.Sweep, op.Backup, op.Drill):
        assert {operation.by_flow for operation in drawn if isinstance(operation, kind)} == {False, True}


def test_shrinking_keeps_a_flow_only_if_the_command_does_not_fail():
    history = (op.Wait(1), op.Sweep(by_flow=True))
    assert shrink(history, lambda operations: operations) == (op.Sweep(),)
    assert shrink(history, lambda operations: operations if operations[-1].by_flow else None) == history[1:]


def test_shrinking_leaves_only_the_operations_that_the_failure_needs():
    needed = (op.Hold(TABLE, 1000), op.Wait(1000), op.Lift(TABLE, 1000))
    noise = draw_history(1, 90).operations

    def failing_part(operations):
        return operations[: operations.index(needed[-1]) + 1] if set(needed) <= set(operations) else None

    assert shrink((*noise[:30], needed[0], *noise[30:60], needed[1], *noise[60:], needed[2]), failing_part) == needed
