"""A repair overwrites only the version that its comparison has seen."""

import pytest

from tests.support.small_database import open_small_database
from tests.support.wait import wait_until
from tiering import errors
from tiering.model.repair import RowState
from tiering.repair.plan import TableColumn, check_columns, plan_shape
from tiering.repair.stores import writes
from tiering.repair.stores.rows import SelectedRow, find_rows
from tiering.stores.postgres.connection import execute, identifier

ID = TableColumn("id", "integer", False, False)
NOTE = TableColumn("note", "text", False, False)
OTHER = TableColumn("other", "text", False, False)
SHAPE = plan_shape("app.notes", [ID, NOTE, OTHER], [ID, NOTE, OTHER], ["id"], ["note"])
NOTES = "SELECT note FROM app.notes ORDER BY id"


@pytest.fixture
def database(module_settings):
    tables = """CREATE TABLE app.notes (id serial PRIMARY KEY, note text, other text DEFAULT 'today');
                INSERT INTO app.notes (note) VALUES ('bad'), ('bad')"""
    with open_small_database(module_settings, tables) as opened:
        yield opened


def write_rows_back(connection, shape, rows):
    (states,) = writes.write_rows_back(connection, writes.WritePlan([[writes.RowBatch(shape, rows)]]))
    return states


def good_row(row_id, today):
    return SelectedRow(row_id, [str(row_id), "good", "earlier"], ["good"], today)


def test_only_the_selected_rows_and_columns_are_written(database):
    database.call(write_rows_back, SHAPE, [good_row(1, ["bad"])])
    assert database.column(NOTES) == ["good", "bad"]
    assert database.column("SELECT DISTINCT other FROM app.notes") == ["today"]


def test_a_concurrent_update_is_kept(database):
    update = "UPDATE app.notes SET note = 'newer' WHERE id = 1"
    rows = [good_row(1, ["bad"]), good_row(2, ["bad"])]
    states = database.call_overtaken(update, "SELECT", write_rows_back, SHAPE, rows)
    assert database.column(NOTES) == ["newer", "good"]
    assert states == {1: RowState.OVERTAKEN, 2: RowState.WRITTEN}


def test_a_change_at_the_end_of_a_long_value_is_kept(database):
    database.run("UPDATE app.notes SET note = repeat('x', 200)")
    [(_, today, _)] = database.call(find_rows, SHAPE, identifier("app.notes"), [good_row(1, None)])
    database.run("UPDATE app.notes SET note = note || 'y'")
    assert database.call(write_rows_back, SHAPE, [good_row(1, today)]) == {1: RowState.OVERTAKEN}


def test_a_restored_row_does_not_replace_a_new_one_and_advances_the_sequence(database):
    with pytest.raises(writes.KeysTaken):
        database.call(write_rows_back, SHAPE, [good_row(2, None), good_row(4, None)])
    database.call(write_rows_back, SHAPE, [good_row(4, None), good_row(5, None)])
    database.call(write_rows_back, SHAPE, [good_row(3, None)])
    assert database.column(NOTES) == ["bad", "bad", "good", "good", "good"]
    assert database.column("INSERT INTO app.notes DEFAULT VALUES RETURNING id") == [6]


def test_a_row_that_a_trigger_skips_is_not_called_repaired(database):
    database.run("""
        CREATE FUNCTION app.skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER skip BEFORE UPDATE ON app.notes FOR EACH ROW WHEN (NEW.id = 2) EXECUTE FUNCTION app.skip()""")
    with pytest.raises(writes.WrongOutcome):
        database.call(write_rows_back, SHAPE, [good_row(1, ["bad"]), good_row(2, ["bad"])])


@pytest.mark.slow
def test_the_locks_are_released_while_the_commit_waits_for_another_server(database):
    with pytest.raises(errors.TransientError), database.uncommitted(write_rows_back, SHAPE, [good_row(1, ["bad"])]):
        wait_until(lambda: not database.is_blocked(execute, "LOCK app.notes"))
    assert database.column(NOTES) == ["bad", "bad"]


@pytest.mark.parametrize("today", [OTHER, TableColumn("note", "jsonb", False, False)], ids=["renamed", "retyped"])
def test_a_changed_column_is_not_written_or_used_as_a_key(today):
    with pytest.raises(errors.SchemaMismatch):
        check_columns("app.notes", [ID, NOTE], [ID, today])
    assert not plan_shape("app.notes", [ID, NOTE], [ID, today], ["id", "note"], []).key
