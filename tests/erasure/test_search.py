"""How a person is found: by the subject's index in a table, and as a whole word in any other data."""

import io
import mmap
import random
import string
import uuid
from collections import Counter
from contextlib import closing
from dataclasses import replace

import psycopg2
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.table_dataset import days_ago, own_policies
from tiering.erasure.plan import DataSubject
from tiering.erasure.stores.file_traces import find_traces
from tiering.erasure.stores.heaps import pin_heap
from tiering.erasure.stores.lake import SubjectMatcher
from tiering.erasure.stores.mentions import WINDOW_BYTES, MentionFinder
from tiering.erasure.stores.pacing import ReadPacer
from tiering.erasure.stores.postgres import (
    bind_people,
    count_by_day,
    find_equal_texts,
    person_tables,
    remove_rows,
    times_after,
)
from tiering.model.subjects import IdType, SubjectColumn
from tiering.stores.postgres.connection import Postgres, execute, fetch_value
from tiering.stores.postgres.subjects import read_comparison

WORD_CHARACTERS = set(string.ascii_letters + string.digits + "_")
UUID = "c4ca4238-a0b9-2382-0dcc-509a6f75849b"
NAMES = ("1", "-1", "01", "+1", " 1", "1.00", "1\n", "١", "70000", "9" * 19, "9" * 30, "NaN", "u1", "U1", "u1 ", UUID)
NAMES += (UUID.upper(), UUID.replace("-", ""), f"{{{UUID}}}", f"{{{UUID}", f" {UUID}", f"c4-{UUID[2:]}")
NAMES += ("1e2", "1.", ".1e1", "-0", "1e-99999", "1__0", "_1", "\\x7531", "\\x75 31", "\\1651", "\\u1", "\\x753")
PEOPLE = {
    "smallint": "n",
    "integer": "n",
    "bigint": "-n",
    "numeric(9, 2)": "n",
    "uuid": "md5(n::text)::uuid",
    "character(8)": "'u' || n",
    "bpchar": "'u' || n",
    "varchar(8)": "'u' || n",
    "citext": "'u' || n",
    "bytea": "('u' || n)::bytea",
    "person_id": "n",
}


@pytest.fixture
def connection(module_settings):
    """A transaction that is never committed."""
    with closing(Postgres(module_settings.hot_pg_url, "test").connect()) as opened:
        execute(opened, "CREATE EXTENSION citext; CREATE DOMAIN person_id AS bigint CHECK (VALUE >= 0)")
        yield opened


def count_equal(connection, name):
    """Count as the server compares a literal. One that is no value of the type equals nothing."""
    execute(connection, "SAVEPOINT literal")
    try:
        return fetch_value(connection, "SELECT count(*) FROM twin WHERE name = %s", (name,))
    except psycopg2.DataError:
        execute(connection, "ROLLBACK TO literal")
        return 0


def activity_subject(id_type):
    return SubjectColumn(own_policies().dataset("user_activity"), "user_id", id_type)


@pytest.mark.parametrize("column_type", PEOPLE)
def test_the_subject_index_finds_exactly_the_rows_with_an_equal_value(connection, column_type):
    dataset = replace(own_policies().dataset("user_activity"), table="public.visits", subject="name")
    execute(connection, f"CREATE TABLE visits (name {column_type}, ts timestamptz)")
    fill = f"INSERT INTO visits SELECT {PEOPLE[column_type]}, %s FROM generate_series(0, 2500) n, generate_series(1, 2)"
    execute(connection, fill, (days_ago(1),))
    execute(connection, "CREATE INDEX ON visits (name); ANALYZE visits; CREATE TABLE twin AS TABLE visits")
    expected = {name: count_equal(connection, name) for name in NAMES}
    assert any(expected.values())
    column = SubjectColumn(dataset, "name", *read_comparison(connection, ["public.visits"], "name", column_type))
    [table] = person_tables(connection, column, [dataset.name])
    pin_heap(connection, table.heap)
    count_scans = "SELECT pg_stat_get_xact_numscans('visits'::regclass)"
    scans_before = fetch_value(connection, count_scans)

    for name, row_count in expected.items():
        person = DataSubject(name)
        if column.collation:
            spellings = find_equal_texts(connection, column.collation, [name], ["u1", "u2"])
            person = person.with_ids(column.space, [text for _, text in spellings])
        execute(connection, "SAVEPOINT person")
        bind_people(connection, column, [person])
        assert sum(count for *_, count in count_by_day(connection, dataset, table, [person], ())) == row_count, name
        times = times_after(connection, dataset, table, [person], days_ago(2))
        assert times == ([(person, days_ago(1))] if row_count else []), name
        assert remove_rows(connection, dataset, table, [person], ()).total() == row_count, name
        execute(connection, "ROLLBACK TO person")

    assert fetch_value(connection, count_scans) == scans_before


def has_word(text, name):
    for start in range(len(text)):
        neighbours = text[:start][-1:] + text[start + len(name) :][:1]
        if text.startswith(name, start) and WORD_CHARACTERS.isdisjoint(neighbours):
            return True
    return False


@pytest.mark.parametrize("name", ["user_12", "aaaaaa", "a.b+a.b", "-张三-", "12", 'a"a'])
def test_a_mention_is_a_whole_word_or_a_whole_short_value(name):
    dice = random.Random(choose_seed())
    person = DataSubject(name)
    pieces = (name, name, name[:-1], name[1:], "a", "Z", "3", "_", '"', '"', " ", "\n", "\0", "é")
    outcomes = set()
    for _ in range(1000):
        text = "".join(dice.choices(pieces, k=dice.randint(1, 5)))
        expected = (text == name or f'"{name}"' in text) if person.has_short_name else has_word(text, name)
        with mmap.mmap(-1, len(text.encode())) as mapped:
            mapped.write(text.encode())
            assert [person.is_mentioned_in(value) for value in (text, text.encode(), mapped)] == [expected] * 3, text
        outcomes.add(expected)
    assert outcomes == {True, False}


@pytest.mark.parametrize("shortest", [1, 5, 6, 9, 17, 36])
def test_one_pass_for_many_names_equals_a_search_for_each(shortest):
    dice = random.Random(choose_seed())
    stem = "".join(dice.choices("ab-", k=shortest))
    names = [stem, f"{stem}a", f"é{stem}", f"{stem} {stem}", "c" * shortest]
    people = [DataSubject(name) for name in names]
    finder = MentionFinder(people)
    pieces = (*names, stem[1:], stem[:1], "_", '"', '"', " ", " ", "\0")
    values = ["".join(dice.choices(pieces, k=dice.randint(0, 5))) for _ in range(600)]
    expected = Counter()
    for value in values:
        mentioned = {person for person in people if person.is_mentioned_in(value)}
        assert finder.find_people(value.encode()) == mentioned, value
        expected.update(mentioned)
    assert expected
    assert finder.count_values(pa.array([stem, None, *values])[1:]) == expected


def test_a_name_across_two_windows_is_found_once():
    person = DataSubject("user_12")
    finder = MentionFinder([person])
    for start in range(WINDOW_BYTES - 9, WINDOW_BYTES + 2):
        for text, count in ((" user_12 ", 1), (" user_123", 0), ("xuser_12", 0)):
            assert finder.count_values(pa.array([" " * start + text]))[person] == count


@pytest.mark.parametrize("page_version", ["1.0", "2.0"])
@pytest.mark.parametrize("encoding", [None, "PLAIN", "DELTA_LENGTH_BYTE_ARRAY", "DELTA_BYTE_ARRAY"])
def test_a_mention_is_found_in_every_page_format(tmp_path, encoding, page_version):
    table = pa.table({"note": [f"by user_{number}" for number in range(3000)]})
    options = {"use_dictionary": False, "column_encoding": encoding} if encoding else {"dictionary_pagesize_limit": 99}
    path = tmp_path / "notes.parquet"
    pq.write_table(table, path, compression="zstd", data_page_size=99, data_page_version=page_version, **options)
    for person in map(DataSubject, ("user_777", "user_2777")):
        with path.open("rb") as file:
            assert (person, "1 value of column note") in list(find_traces(file, (), MentionFinder([person])))


class CountedFile(io.BytesIO):
    read_count = 0

    def read(self, size=-1):
        self.read_count += 1
        return super().read(size)


@pytest.mark.parametrize("group_count", [4, 40])
@pytest.mark.parametrize("value_of", [int, "u{:05}".format], ids=["integer", "text"])
def test_row_groups_that_cannot_have_the_person_are_not_read(value_of, group_count):
    values = [value_of(number) if number % 10 else None for number in range(100 * group_count)]
    file = CountedFile()
    pq.write_table(pa.table({"user_id": values, "_exact": pa.nulls(len(values), pa.string())}), file, 100)
    people = [DataSubject(name) for name in (str(value_of(101)), str(value_of(399)), "2o5", "9" * 30)]
    column = activity_subject(IdType.INTEGER if value_of is int else IdType.TEXT)
    assert SubjectMatcher(column, people).count_rows(file) == Counter(people[:2])
    assert file.read_count == 3, "the footer, and the subjects of two groups"


def test_a_uuid_in_the_lake_matches_each_of_its_spellings():
    file = io.BytesIO()
    pq.write_table(pa.table({"user_id": pa.array([uuid.UUID(UUID).bytes, None, bytes(16)], pa.uuid())}), file)
    column = activity_subject(IdType.UUID)
    found = [name for name in NAMES if SubjectMatcher(column, [DataSubject(name)]).count_rows(file)]
    assert found == [UUID, UUID.upper(), UUID.replace("-", ""), f"{{{UUID}}}"]


def test_reads_keep_to_the_rate_and_idle_time_is_not_saved_up():
    elapsed = []
    pacer = ReadPacer(10, lambda: sum(elapsed), elapsed.append)
    pacer.wait(20_000_000)
    elapsed.append(0.5)
    pacer.wait(20_000_000)
    elapsed.append(3600)
    pacer.wait(50_000_000)
    assert elapsed == [2, 0.5, 1.5, 3600, 4]
