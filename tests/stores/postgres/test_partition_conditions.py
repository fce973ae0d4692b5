"""Statements on partitions take exactly their unit's rows, and drop or overwrite no others."""

import pytest
from psycopg2.errors import SerializationFailure

from tests.support.builders import unit
from tests.support.setups.small_tables import EVENT_COLUMNS, EVENTS, EVENTS_UNIT, SEALED_EVENTS, ids_in
from tests.support.setups.small_tables import events as events
from tiering import errors
from tiering.lifecycle.stores import stage_tables
from tiering.model import Column, Kind
from tiering.model.migration import Conversion
from tiering.stores.postgres import empty_partitions, late_guard, late_rows, locks, owner_partitions, partitions
from tiering.stores.postgres.connection import execute, identifier
from tiering.stores.postgres.conversion import RowConverter
from tiering.stores.postgres.pieces import split_relation
from tiering.stores.postgres.rows import sealed

PARENT = "hot.events_sealed"
INSERT = f"INSERT INTO {PARENT} VALUES (2, '2024-01-05', 'ann', 'moved')"
SOURCES = {name: name for name in EVENT_COLUMNS}


def test_a_merge_takes_exactly_the_late_rows_of_its_unit(events):
    events.call(late_rows.extract_late_rows, SEALED_EVENTS, EVENTS_UNIT, EVENTS)
    assert ids_in(events, SEALED_EVENTS) == [2, 3]
    assert ids_in(events, "hot.events") == [1, 4]


def test_a_returning_row_yields_only_to_its_whole_key(events):
    events.run(f"{INSERT}, (3, '2024-01-05', 'ann', 'moved')")
    with events.uncommitted(late_rows.return_rows, SEALED_EVENTS, EVENTS, SOURCES, {}):
        assert events.is_blocked(execute, "INSERT INTO hot.events VALUES (9, '2024-01-05')")
    assert ids_in(events, "hot.events WHERE note = 'moved'") == [3]


def test_a_sealed_table_refuses_every_write(events):
    events.run(INSERT)
    events.call(partitions.block_writes, SEALED_EVENTS)
    for write in (INSERT, f"UPDATE {PARENT} SET id = 0", f"DELETE FROM {PARENT}", f"TRUNCATE {SEALED_EVENTS}"):
        with pytest.raises(errors.TieringError, match="is sealed"):
            events.run(write)


@pytest.mark.parametrize("lock", [locks.lock_exclusively, locks.lock_briefly])
def test_an_exclusive_lock_keeps_readers_out_of_every_table(events, lock):
    with events.uncommitted(lock, "hot.events", PARENT):
        assert events.is_blocked(partitions.has_rows, "hot.events")
        assert events.is_blocked(partitions.has_rows, PARENT)


@pytest.mark.parametrize(("drop", "arguments"), [
    (sealed.drop_if_empty, [EVENTS, SEALED_EVENTS]),
    (empty_partitions.drop_empty, [PARENT, [SEALED_EVENTS]]),
    (owner_partitions.drop_empty_chunk, [PARENT, SEALED_EVENTS]),
])  # fmt: skip
def test_a_row_that_arrives_before_the_lock_keeps_its_table(events, drop, arguments):
    events.call_overtaken(f"LOCK ONLY {PARENT} IN SHARE UPDATE EXCLUSIVE MODE", INSERT, drop, *arguments)
    assert ids_in(events, PARENT) == [2]


def test_a_table_with_rows_is_neither_locked_nor_dropped(events):
    events.run(INSERT)
    with events.uncommitted(sealed.drop_if_empty, EVENTS, SEALED_EVENTS):
        assert not events.is_blocked(partitions.has_rows, PARENT)
    assert not sealed.drop_drained_table(events, EVENTS, SEALED_EVENTS)
    assert ids_in(events, PARENT) == [2]


def test_a_partition_with_subpartitions_or_another_parent_is_not_empty(events):
    events.run("""
        CREATE TABLE hot.nested PARTITION OF hot.events FOR VALUES FROM ('2025-01-01') TO ('2026-01-01')
            PARTITION BY LIST (id);
        CREATE TABLE hot.leaf PARTITION OF hot.nested DEFAULT;
        INSERT INTO hot.events VALUES (5, '2025-01-01')""")
    assert events.call(empty_partitions.drop_empty, "hot.events", ["hot.nested", SEALED_EVENTS]) == []


@pytest.mark.parametrize("change", [
    f"DROP TABLE {SEALED_EVENTS}",
    f"ALTER TABLE {PARENT} ALTER note TYPE text",
    f"ALTER TABLE {SEALED_EVENTS} DISABLE TRIGGER sealed_rows; DELETE FROM {PARENT}",
], ids=["dropped", "retyped", "erased"])  # fmt: skip
def test_a_table_that_changes_between_pieces_is_read_again(events, change):
    events.run(INSERT)
    events.call(partitions.block_writes, SEALED_EVENTS)
    split = split_relation(events, identifier(SEALED_EVENTS), "test")
    events.run(change)
    with pytest.raises(errors.CommitConflict), split.transaction("read"):
        pass


def test_a_snapshot_does_not_take_a_rewritten_partition_for_empty(events):
    with events.transaction("read", "test", read_only=True) as connection:
        execute(connection, "SELECT 1")
        events.run("ALTER TABLE hot.events ALTER id TYPE bigint")
        with pytest.raises(errors.NotFound):
            partitions.require_not_rewritten(connection, ["hot.events_late"])


def test_a_repeated_conversion_changes_each_value_once(events):
    events.run(INSERT)
    events.call(partitions.block_writes, SEALED_EVENTS)
    converter = RowConverter([Column("id", "integer", Kind.INT4, field_id=1)], Conversion(7, {1: "id * 100"}), [])
    events.call(converter.update_once, SEALED_EVENTS)
    assert events.call(owner_partitions.fence_version, SEALED_EVENTS)
    events.call(sealed.allow_writes, SEALED_EVENTS)
    events.call(converter.update_once, SEALED_EVENTS)
    assert ids_in(events, PARENT) == [200]


def test_only_a_complete_unique_index_guarantees_the_key(events):
    events.run("""
        CREATE TABLE app.t (id int NOT NULL, other int NOT NULL, optional int,
                            UNIQUE (id, other), UNIQUE (id, optional));
        CREATE INDEX ON app.t (id);
        CREATE UNIQUE INDEX ON app.t (id) WHERE other > 0;
        CREATE UNIQUE INDEX ON app.t (id, abs(other))""")
    assert not events.call(partitions.unique_key_covers, "app.t", ["id", "optional"])
    assert events.call(partitions.unique_key_covers, "app.t", ["id", "other"])


def test_a_stage_table_is_held_while_it_is_filled(events):
    with stage_tables.hold_stage_table(events, SEALED_EVENTS, "test"):
        assert events.call(stage_tables.is_held, SEALED_EVENTS)
    with events.uncommitted(stage_tables.read_stamp, SEALED_EVENTS, PARENT):
        assert events.is_blocked(partitions.drop, SEALED_EVENTS)


@pytest.fixture
def guarded(events):
    """The unit is sealed, and the days around it have moved to another database."""
    events.run(INSERT)
    events.call(late_guard.install, EVENTS, [Column("at", "timestamptz", Kind.TIMESTAMPTZ)], has_warm=False)
    events.call(late_guard.add_units, EVENTS, [(day.begin, day.end) for day in map(unit, ("2024-01-04", "2024-01-06"))])
    events.call(late_guard.add_units, EVENTS, [(EVENTS_UNIT.begin, EVENTS_UNIT.end)], SEALED_EVENTS)
    return events


def test_a_late_row_that_may_hide_a_moved_one_is_neither_deleted_nor_rekeyed(guarded):
    for write in ("DELETE FROM hot.events", "UPDATE hot.events SET at = '2025-01-01'"):
        for row_id in (1, 2, 4):
            with pytest.raises(errors.TieringError, match="would bring back"):
                guarded.run(f"{write} WHERE id = {row_id}")
    guarded.run("DELETE FROM hot.events WHERE id = 3")
    assert ids_in(guarded, "hot.events") == [1, 2, 4]


def test_a_late_row_cannot_take_the_key_of_a_moved_one(guarded):
    guarded.run("TRUNCATE hot.events; INSERT INTO hot.events VALUES (2, '2025-01-01')")
    with pytest.raises(errors.TieringError, match="duplicate key"):
        guarded.run("UPDATE hot.events SET at = '2024-01-05'")


def test_a_late_write_keeps_the_moved_rows_other_columns(guarded):
    guarded.run("TRUNCATE hot.events")
    guarded.run("INSERT INTO hot.events VALUES (2, '2024-01-05', 'eve', 'skipped') ON CONFLICT DO NOTHING")
    guarded.run("INSERT INTO hot.events (id, at, person) VALUES (2, '2024-01-05', 'bob')")
    assert guarded.column("SELECT person || ' ' || note FROM hot.events") == ["bob moved"]
    with pytest.raises(errors.TieringError, match="does not set note"):
        guarded.run("INSERT INTO hot.events (id, at, person) VALUES (2, '2024-01-06', 'bob')")


def test_a_snapshot_from_before_a_merge_cannot_write_to_its_unit(guarded):
    with guarded.transaction("write", "test") as connection:
        execute(connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        guarded.call(late_guard.record_merged_rows, SEALED_EVENTS, EVENTS_UNIT, EVENTS)
        with pytest.raises(SerializationFailure):
            execute(connection, "INSERT INTO hot.events VALUES (9, '2024-01-05', '', '') ON CONFLICT DO NOTHING")


def test_a_unit_that_is_hot_again_leaves_the_others_guarded(guarded):
    guarded.run("INSERT INTO tiering.late_unit VALUES ('orders', '2024-01-05', '2024-01-06', NULL, 0, 0, '{}')")
    guarded.call(late_guard.remove_unit, EVENTS_UNIT)
    names = guarded.column("SELECT dataset || '/' || begin_at::date FROM tiering.late_unit ORDER BY 1")
    assert names == ["events/2024-01-04", "events/2024-01-06", "orders/2024-01-05"]
