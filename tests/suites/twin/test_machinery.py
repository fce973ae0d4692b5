"""The comparison is strict, a history can be pasted, and the draw reaches everything."""

from datetime import UTC, datetime
from decimal import Decimal
from math import nan

import pytest
from bson import Binary, Int64

from tests.suites.history.model import Violation
from tests.suites.twin import document_reads, documents, table_reads, tables
from tests.suites.twin import operations as op
from tests.suites.twin.columns import TYPES
from tests.suites.twin.compare import require_same
from tests.suites.twin.draw import FORMS, draw_history
from tests.suites.twin.migrations import MIGRATIONS
from tests.suites.twin.updates import INTERRUPTIONS
from tests.suites.twin.world import SETTINGS


@pytest.mark.parametrize(
    ("ours", "twins"),
    [
        (1, 1.0),
        (1, True),
        (5, Int64(5)),
        (0.0, -0.0),
        (nan, None),
        ("9.5", Decimal("9.5")),
        (Decimal("1.0"), Decimal("1.00")),
        (b"a", Binary(b"a", 128)),
        (datetime.min, datetime.min.replace(tzinfo=UTC)),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({"a": None}, {}),
        ([[1]], [[1.0]]),
    ],
)
def test_a_planted_difference_in_a_value_or_a_type_is_noticed(ours, twins):
    require_same("a read differs", [{"v": ours}], [{"v": ours}])
    with pytest.raises(Violation, match="a read differs"):
        require_same("a read differs", [{"v": ours}], [{"v": twins}])


@pytest.mark.parametrize("ours", [[1], [1, 2, 2], [2, 1]])
def test_a_missing_doubled_or_misplaced_row_is_noticed(ours):
    with pytest.raises(Violation):
        require_same("a read differs", ours, [1, 2])


@pytest.mark.parametrize("form", FORMS)
def test_a_printed_history_is_python_source(form):
    history = draw_history(form, 1, 100)
    assert eval(str(history), vars(op).copy()) == history == draw_history(form, 1, 100)


@pytest.mark.parametrize(
    ("form", "writes", "readers"),
    [("tables", tables.WRITES, table_reads.READERS), ("documents", documents.WRITES, document_reads.READERS)],
)
def test_every_way_to_write_and_to_read_is_drawn(form, writes, readers):
    drawn = [one for seed in range(10) for one in draw_history(form, seed, 400).operations]
    assert {one.way for one in drawn if isinstance(one, op.Write)} == writes.keys()
    assert {one.reader for one in drawn if isinstance(one, op.Read)} == readers.keys()
    assert {op.Delete, op.UndoDelete, op.Move, op.Compact, op.Rehydrate, op.Sweep} <= set(map(type, drawn))


def test_every_migration_is_drawn_and_every_history_ends_with_an_untier():
    histories = [draw_history(form, seed, 400).operations for form in FORMS for seed in range(3)]
    drawn = [one for operations in histories for one in operations]
    assert {one.change for one in drawn if isinstance(one, op.Migrate)} == MIGRATIONS.keys()
    assert {op.Reimport, op.DeleteReferenced} <= set(map(type, drawn))
    assert {operations[-1] for operations in histories} == {op.UntierAll()}


@pytest.mark.parametrize("form", FORMS)
def test_both_the_flow_and_the_command_are_drawn(form):
    drawn = [operation for seed in range(10) for operation in draw_history(form, seed, 10).operations]
    for kind in (op.Move, op.Compact, op.Rehydrate, op.Sweep):
        assert {operation.by_flow for operation in drawn if isinstance(operation, kind)} == {False, True}


def test_updates_are_drawn_in_every_layout_with_every_interruption():
    histories = [draw_history("updates", seed, 250) for seed in range(6)]
    drawn = [operation for history in histories for operation in history.operations]
    updates = [operation for operation in drawn if isinstance(operation, op.Update)]
    assert {update.interruption for update in updates} == {"", *INTERRUPTIONS}
    assert {op.UndoUpdate, op.Erase, op.Restore, op.Delete, op.UndoDelete, op.Move} <= set(map(type, drawn))
    assert {history.world.layout for history in histories} == {"", "partitions", "rows"}
    assert {history.world.databases for history in histories} == {1, 2}
    assert "read" in {history.world.cold_rows for history in histories}


def test_every_column_type_is_drawn():
    assert {name for seed in range(12) for name in draw_history("tables", seed, 10).world.types} == TYPES.keys()


def test_every_setting_and_every_end_of_a_table_is_drawn():
    histories = [draw_history("rows", seed, 10) for seed in range(30)]
    assert {name for history in histories for name in history.world.settings} == SETTINGS.keys()
    drops = [step for history in histories for step in history.operations if isinstance(step, op.DropTable)]
    assert len({(drop.stays_dropped, drop.answer) for drop in drops}) == 4
