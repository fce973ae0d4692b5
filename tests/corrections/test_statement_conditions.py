"""A delete takes only the selected and unchanged rows, and its undo returns only the versions that readers saw."""

import pytest

from tests.support.setups.small_tables import EVENT_COLUMNS, EVENTS, EVENTS_UNIT, SEALED_EVENTS, ids_in
from tests.support.setups.small_tables import events as events
from tiering import errors
from tiering.corrections.stores.postgres import ROWS, UnitRows
from tiering.stores.postgres.connection import execute

TRASH = "tier_trash.deleted"
SELECTED_KEYS = [b"2\t2024-01-05", b"3\t2024-01-05", b"4\t2024-01-06"]


def selected_rows(connection, keys=SELECTED_KEYS):
    rows = UnitRows(connection, EVENTS, EVENTS_UNIT, EVENT_COLUMNS, EVENTS.key)
    rows.load_keys("hot.events", keys)
    return rows


def delete(connection, meanwhile="SELECT"):
    rows = selected_rows(connection)
    digests = rows.hash_rows()
    execute(connection, meanwhile)
    rows.delete_unchanged(digests, TRASH, {})


def undo(connection, moved_keys=()):
    selected_rows(connection, moved_keys).insert_absent(TRASH, {name: name for name in EVENT_COLUMNS}, {})


def insert_old_rows(table):
    return f"INSERT INTO {table} SELECT id, '2024-01-05', 'ann', 'old' FROM unnest(ARRAY[2, 3, 5]) id"


def trashed(database):
    return database.column(f"SELECT id || ' ' || note FROM {TRASH} ORDER BY 1")


def test_only_whole_keys_within_the_unit_are_deleted(events):
    events.run(insert_old_rows(SEALED_EVENTS))
    events.call(delete)
    assert ids_in(events, "hot.events") == [1, 3, 4]
    assert ids_in(events, SEALED_EVENTS) == [5]
    assert trashed(events) == ["2 hot", "3 old"]
    with pytest.raises(errors.TieringError, match="is sealed"):
        events.run(f"DELETE FROM {SEALED_EVENTS}")


@pytest.mark.parametrize("table", ["hot.events", SEALED_EVENTS])
def test_a_row_that_changed_after_its_selection_stays(events, table):
    events.run(insert_old_rows(SEALED_EVENTS))
    events.call(delete, f"UPDATE {table} SET note = 'changed'")
    assert 2 in ids_in(events, table)


def test_a_second_pass_replaces_only_its_own_rows_in_the_trash(events):
    events.run(f"CREATE TABLE {TRASH} (LIKE hot.events); {insert_old_rows(TRASH)}")
    events.call(delete)
    assert trashed(events) == ["2 hot", "3 old", "5 old"]


def test_a_moved_row_that_a_newer_one_hides_is_not_kept_for_an_undo(events):
    events.run(f"INSERT INTO {SEALED_EVENTS} VALUES (5, '2024-01-05')")
    with events.uncommitted(selected_rows) as rows:
        rows.create_rows_table()
        execute(rows.connection, insert_old_rows(ROWS))
        rows.trash_visible_rows(TRASH)
    assert trashed(events) == ["3 old"]


def test_an_undo_hides_no_newer_row_in_any_tier(events):
    events.run(f"CREATE TABLE {TRASH} (LIKE hot.events); {insert_old_rows(TRASH)}")
    events.run(f"INSERT INTO {TRASH} VALUES (6, '2024-01-05', 'ann', 'old')")
    events.run(f"INSERT INTO {SEALED_EVENTS} VALUES (5, '2024-01-05')")
    events.call(undo, [b"6\t2024-01-05"])
    assert ids_in(events, "hot.events WHERE note = 'old'") == [3]


def test_an_undo_does_not_skip_a_row_that_another_index_refuses(events):
    events.call(delete)
    events.run("CREATE UNIQUE INDEX ON hot.events (person, at); INSERT INTO hot.events VALUES (9, '2024-01-05', 'ann')")
    with pytest.raises(errors.PermanentError, match="would violate"):
        events.call(undo)
