"""How a person is found: by the subject's index in a table, and as a whole word in any other data."""

import mmap
import random
import string
from contextlib import closing
from dataclasses import replace

import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.table_dataset import days_ago, own_policies
from tiering.erasure.plan import DataSubject
from tiering.erasure.stores.postgres import bind_person, count_by_day, person_tables, remove_rows, times_after
from tiering.stores.postgres.connection import Postgres, execute, fetch_value

WORD_CHARACTERS = set(string.ascii_letters + string.digits + "_")
UUID = "c4ca4238-a0b9-2382-0dcc-509a6f75849b"
NAMES = ("1", "-1", "01", "+1", " 1", "1.00", "1\n", "١", "70000", "9" * 19, "9" * 30, "NaN", "u1", "U1", "u1 ", UUID)
NAMES += (UUID.upper(), UUID.replace("-", ""))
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
    "person_id": "n",
}


@pytest.fixture
def connection(module_settings):
    """A transaction that is never committed."""
    with closing(Postgres(module_settings.hot_pg_url, "test").connect()) as opened:
        execute(opened, "CREATE EXTENSION citext; CREATE DOMAIN person_id AS bigint CHECK (VALUE >= 0)")
        yield opened


@pytest.mark.parametrize("column_type", PEOPLE)
def test_the_subject_index_finds_exactly_the_rows_with_that_text(connection, column_type):
    dataset = replace(own_policies().dataset("user_activity"), table="public.visits", subject="name")
    execute(connection, f"CREATE TABLE visits (name {column_type}, ts timestamptz)")
    fill = f"INSERT INTO visits SELECT {PEOPLE[column_type]}, %s FROM generate_series(0, 2500) n, generate_series(1, 2)"
    execute(connection, fill, (days_ago(1),))
    execute(connection, "CREATE INDEX ON visits (name); ANALYZE visits")
    by_text = "SELECT count(*) FROM visits WHERE name::text = %s"
    expected = {name: fetch_value(connection, by_text, (name,)) for name in NAMES}
    assert any(expected.values())
    [table] = person_tables(connection, dataset, [dataset.name])
    count_scans = "SELECT pg_stat_get_xact_numscans('visits'::regclass)"
    scans_before = fetch_value(connection, count_scans)

    for name, row_count in expected.items():
        person = DataSubject(name)
        bind_person(connection, person)
        assert sum(count for _, count in count_by_day(connection, dataset, table, person, ())) == row_count, name
        assert times_after(connection, dataset, table, days_ago(2)) == ([days_ago(1)] if row_count else []), name
        assert remove_rows(connection, dataset, table, person, ()) == row_count, name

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
