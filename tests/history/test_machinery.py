"""The model rejects wrong answers, a history can be pasted, and shrinking finds the operations that matter."""

from collections import Counter
from copy import deepcopy

import pytest

from tests.history import operations as op
from tests.history.draw import draw_history
from tests.history.model import Copy, Key, Model, Violation
from tests.history.operations import DOCUMENTS, HOT_MONGO, LAKE, TABLE, WARM_PG
from tests.history.shrink import shrink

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


def test_after_a_ledger_restore_the_model_requires_later_documents_but_not_later_rows():
    model = Model()
    point = model.present()
    model.restore({WARM_PG}, point, [Copy(key, model.write(key), LAKE, "cold") for key in (ROW, DOCUMENT)])
    observe(model, ROW)
    with pytest.raises(Violation, match="missing"):
        observe(model, DOCUMENT)


def test_a_loss_must_be_reported_unless_it_is_within_the_rpo():
    model = Model()
    point = model.present()
    model.write(DOCUMENT)
    model.restore({HOT_MONGO}, point, [])
    model.reconcile(Counter(), ())
    observe(model, DOCUMENT)
    model.write(DOCUMENT)
    model.restore({LAKE}, point, [])
    silent = deepcopy(model)
    model.reconcile(Counter({(DOCUMENTS, DAY): 1}), ())
    observe(model, DOCUMENT)
    silent.reconcile(Counter(), ())
    with pytest.raises(Violation, match="without a report"):
        observe(silent, DOCUMENT)


def test_a_printed_history_is_python_source():
    history = draw_history(1, 500)
    assert eval(str(history), vars(op).copy()) == history == draw_history(1, 500)


def test_every_operation_is_drawn():
    drawn = {type(operation) for seed in (10, 11) for operation in draw_history(seed, 500).operations}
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
