"""An erasure removes exactly the person's covered rows and documents, and searches every table and block."""

import io
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.setups.small_tables import EVENTS, EVENTS_UNIT, SEALED_EVENTS, ids_in
from tests.support.setups.small_tables import events as events
from tiering import errors
from tiering.erasure.plan import DataSubject
from tiering.erasure.stores import heaps, lake, mongo, postgres
from tiering.model import Column, Kind
from tiering.model.document_time import TimeField
from tiering.model.subjects import SubjectColumn
from tiering.stores.mongo.documents import MongoDatabase
from tiering.stores.postgres.partitions import block_writes

BEGIN = EVENTS_UNIT.begin
END = EVENTS_UNIT.end
DAY = timedelta(days=1)
ANN = DataSubject("ann")
COLUMN = SubjectColumn(EVENTS, "person", trash_names=("person", "former"))
ERASURES = pytest.mark.parametrize(("person", "spared", "kept_ids"), [
    pytest.param(ANN, [], [], id="all"),
    pytest.param(ANN, [(BEGIN, END)], [2, 3], id="held unit"),
    pytest.param(ANN, [(BEGIN - DAY, BEGIN), (END, END + DAY)], [1, 4], id="two held units"),
    pytest.param(DataSubject("ann", BEGIN), [], [3, 4], id="reapplied"),
    pytest.param(DataSubject("ann", BEGIN, frozenset([END])), [], [3], id="reapplied with a later row"),
])  # fmt: skip


def list_tables(connection):
    return postgres.person_tables(connection, COLUMN, ["events", "events_log"])


def bound_table(connection, name):
    postgres.bind_people(connection, COLUMN, [ANN])
    return next(table for table in list_tables(connection) if table.name == name)


def remove(connection, name, person=ANN, spared=()):
    postgres.remove_rows(connection, EVENTS, bound_table(connection, name), [person], spared)


@pytest.fixture
def trash(events):
    """A table with the four rows, one without a time, and one of somebody else."""
    events.run("CREATE TABLE tier_trash.events_old AS TABLE hot.events")
    events.run("INSERT INTO tier_trash.events_old VALUES (5, NULL, 'ann'), (6, '2020-01-01', 'anna')")
    return "tier_trash.events_old"


@ERASURES
def test_exactly_the_covered_rows_are_removed(events, trash, person, spared, kept_ids):
    events.call(remove, trash, person, spared)
    assert ids_in(events, trash) == [*kept_ids, 6]


@ERASURES
def test_exactly_the_covered_documents_are_removed(module_settings, person, spared, kept_ids):
    tick = timedelta(milliseconds=1)
    times = {1: BEGIN - tick, 2: BEGIN, 3: END - tick, 4: END, 5: None}
    with closing(MongoDatabase(module_settings.hot_mongo_url, "hot")) as server:
        collection = server.database.events
        collection.delete_many({})
        collection.insert_many({"_id": number, "at": at, "person": "ann"} for number, at in times.items())
        collection.insert_one({"_id": 6, "person": "anna"})
        column = SubjectColumn(replace(EVENTS, hot="mongodb"), "person")
        mongo.remove_documents(server, "events", column, person, TimeField("at"), spared)
        assert collection.distinct("_id") == [*kept_ids, 6]


def test_a_segment_keeps_other_peoples_anonymous_and_later_rows(events):
    events.run("""
        CREATE TABLE warm.events_1 AS SELECT 4 AS row_count, '{ann,bob,NULL,ann}'::text[] AS person,
            '{2024-01-05,2024-01-05,2024-01-05,2024-01-06}'::timestamptz[] AS at""")
    columns = [Column("person", "text", Kind.TEXT), Column("at", "timestamptz", Kind.TIMESTAMPTZ)]
    with events.transaction("erase", "a segment") as connection:
        table = bound_table(connection, "warm.events_1")
        condition = postgres.erasure_condition(EVENTS, table, [DataSubject("ann", BEGIN)])
        positions = postgres.locate_segments(connection, table, heaps.ALL_ROWS)
        postgres.filter_segments(connection, EVENTS, table, columns, condition, positions)
    assert events.column("SELECT person FROM warm.events_1") == [["bob", None, "ann"]]


def test_exactly_the_covered_rows_of_a_lake_file_are_found():
    times = [BEGIN, BEGIN + timedelta(microseconds=1), END, END + DAY, None, BEGIN]
    batch = pa.record_batch({"at": times, "person": ["ann"] * 5 + ["anna"]})
    file = io.BytesIO()
    pq.write_table(pa.table(batch), file, row_group_size=2)
    person = DataSubject("ann", BEGIN, frozenset([END]))
    matcher = lake.SubjectMatcher(COLUMN, [person])
    assert matcher.mask(batch).to_pylist() == [True, False, True, False, True, False]
    assert matcher.count_rows(file) == {person: 3}
    assert [at for at in times[:5] if person.covers(at)] == [BEGIN, END, None]
    assert next(lake.iter_subjects(file, COLUMN))[1] == BEGIN


def test_a_persons_earliest_and_later_rows_are_found(events, trash):
    events.run(f"INSERT INTO {trash} VALUES (7, '2021-01-01', 'anna')")
    with events.transaction("search", trash) as connection:
        table = bound_table(connection, trash)
        subjects = postgres.list_subjects(connection, EVENTS, table, heaps.ALL_ROWS)
        assert {subject.text: at and at.year for subject, at in subjects} == {"ann": None, "anna": 2020}
        assert len(postgres.times_after(connection, EVENTS, table, [ANN], BEGIN)) == 2


def test_a_persons_later_document_does_not_hide_an_earlier_one(module_settings):
    with closing(MongoDatabase(module_settings.hot_mongo_url, "hot")) as server:
        server.database.returned.insert_many({"at": at, "person": "ann"} for at in (END, BEGIN, END + DAY))
        column = SubjectColumn(replace(EVENTS, hot="mongodb"), "person")
        assert {at for _, at in mongo.iter_subjects(server, "returned", column, TimeField("at"))} == {BEGIN}


def test_every_copy_is_searched_in_the_order_of_moves_and_no_other_table(events):
    copies = ["tiering_stage.events_1", "warm.events_1", "tier_trash.events_1"]
    for table in (*copies, "warm.events_log_1", "warm.eventslog", "app.events_1"):
        events.run(f"CREATE TABLE {table} (former varchar(9))")
    assert [table.name for table in events.call(list_tables)] == [SEALED_EVENTS, "hot.events_late", *copies]


def test_a_sealed_table_stays_sealed(events):
    events.run(f"INSERT INTO {SEALED_EVENTS} VALUES (1, '2024-01-05', 'ann'), (2, '2024-01-05', 'bob')")
    events.call(block_writes, SEALED_EVENTS)
    events.call(remove, SEALED_EVENTS)
    with pytest.raises(errors.TieringError, match="is sealed"):
        events.run(f"DELETE FROM {SEALED_EVENTS}")
    assert ids_in(events, SEALED_EVENTS) == [2]


def test_block_ranges_cover_each_row_once_and_a_rewrite_invalidates_them(events):
    events.run("CREATE TABLE app.large AS SELECT generate_series(1, 1000) AS id")
    heap = replace(events.call(heaps.describe_heap, "app.large"), piece_bytes=16384)
    events.run("INSERT INTO app.large SELECT generate_series(1001, 2000)")
    found_ids = []
    for blocks in heap.split():
        found_ids += ids_in(events, f"app.large WHERE {events.call(blocks.condition.as_string)}")
    assert sorted(found_ids) == list(range(1, 2001))
    events.run("ALTER TABLE app.large ALTER id TYPE bigint")
    with pytest.raises(heaps.TableReplaced):
        events.call(heaps.pin_heap, heap)


def test_a_table_that_appears_during_the_search_is_searched(events):
    def create_copy(_table):
        events.run("CREATE TABLE IF NOT EXISTS warm.events_1 (LIKE hot.events)")

    assert "warm.events_1" in [table.name for table, _ in heaps.visit_tables(events, list_tables, create_copy)]
