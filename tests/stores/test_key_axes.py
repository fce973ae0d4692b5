"""Python, Arrow and PostgreSQL agree on the time of every key, and on the range that it belongs to."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta
from random import Random

import psycopg2
import pyarrow as pa
import pytest
from psycopg2 import sql

from tests.support.seeds import choose_seed
from tests.support.time_keys import KEY_TYPES, make_key, make_undated_keys, millis_of, policy_keys
from tiering.errors import PolicyError
from tiering.model import Unit
from tiering.model.table_time import time_axis
from tiering.policy.parser import parse_policies
from tiering.policy.spans import EARLIEST, LATEST
from tiering.stores.postgres import times
from tiering.stores.postgres.collations import sorts_bytewise
from tiering.stores.postgres.connection import execute, fetch, fetch_value

START = datetime(2016, 1, 1, tzinfo=UTC)


def parse_dataset(keys):
    entry = {"class": "c", "table": "public.t", "time_column": "id", "key": ["id"], "unit": "1d"} | keys
    entry = {name: value for name, value in entry.items() if value is not None}
    policy = {"c": {"hot_to_warm": "1d", "retention": "1y"}, "datasets": {"t": entry}}
    return parse_policies(json.dumps(policy), "policy").datasets[0]


@pytest.fixture
def connection(settings):
    with closing(psycopg2.connect(settings.hot_pg_url.get_secret_value())) as connection:
        yield connection


@pytest.mark.parametrize(
    ("keys", "value", "millis"),
    [
        ({"time_format": "uuid7"}, "017F22E2-79B0-7CC3-98C4-DC0C0C07398F", 1645557742000),
        ({"time_format": "ulid"}, "01ARYZ6S41TSV4RRFFQ69G5FAV", 1469918176385),
        ({"time_format": "snowflake", "time_epoch": 1420070400000}, 175928847299117063, 1462015105796),
    ],
)
def test_a_known_key_has_its_time(keys, value, millis):
    assert millis_of(time_axis(parse_dataset(keys)).time_of(value)) == millis


@pytest.mark.parametrize("time_format", KEY_TYPES)
def test_random_keys_have_one_time_and_one_range(time_format, connection):
    random = Random(choose_seed())
    dataset = parse_dataset(policy_keys(time_format))
    axis = time_axis(dataset)
    instants = [START + timedelta(milliseconds=random.getrandbits(random.randint(1, 41))) for _ in range(60)]
    expected = {}
    for at in instants:
        expected |= {str(make_key(time_format, at, noise)): at for noise in (0, -1, random.getrandbits(80))}
        expected |= dict.fromkeys(map(str, make_undated_keys(time_format, at)))
    assert {key: axis.time_of(key) for key in expected} == expected
    assert axis.arrow_times(pa.array(list(expected))).to_pylist() == list(expected.values())

    pg_type = KEY_TYPES[time_format].replace("text", 'text COLLATE "und-x-icu"')
    execute(connection, f"CREATE TEMP TABLE t AS SELECT unnest(%s)::{pg_type} AS id", (list(expected),))
    select = sql.SQL("SELECT id::text, {}, {} FROM t")
    time = times.as_timestamptz(dataset, sql.SQL("id"))
    for key, at, micros in fetch(connection, select.format(time, sql.SQL(axis.micros_sql("id")))):
        assert (at, micros) == (expected[key], at and 1000 * millis_of(at))

    edges = [at + timedelta(microseconds=random.choice((-1, 0, 1, 1000))) for at in instants]
    for edge in (EARLIEST, LATEST, *edges):
        assert fetch_value(connection, f"SELECT {axis.bound_sql('%(at)s')}::text", {"at": edge}) == str(
            axis.bound(edge)
        )
        begin, end = sorted((edge, random.choice(edges)))
        in_unit = sql.SQL("SELECT id::text FROM t WHERE ") + times.unit_condition(Unit("t", begin, end), dataset)
        assert set(fetch(connection, in_unit)) == {(key,) for key, at in expected.items() if at and begin <= at < end}


def test_a_sonyflake_id_counts_in_steps_of_ten_milliseconds(connection):
    epoch = datetime(2014, 9, 1, tzinfo=UTC)
    layout = {"time_epoch": millis_of(epoch), "time_shift": 24, "time_tick": 10}
    axis = time_axis(parse_dataset({"time_format": "snowflake"} | layout))
    lowest = (START - epoch) // timedelta(milliseconds=10) * 2**24
    highest = lowest + 2**24 - 1
    assert axis.parameters == layout
    assert axis.time_of(highest) == START
    assert fetch_value(connection, f"SELECT {axis.micros_sql(str(highest))}") == 1000 * millis_of(START)
    for micros, bound in {-9999: lowest, 0: lowest, 1: highest + 1, 10_000: highest + 1, 10**17: 2**63 - 2**24}.items():
        at = START + timedelta(microseconds=micros)
        assert axis.bound(at) == bound
        assert fetch_value(connection, f"SELECT {axis.bound_sql('%s')}", (at,)) == bound


def test_any_text_has_a_position_that_prunes_no_matching_ulid():
    random = Random(choose_seed())
    axis = time_axis(parse_dataset({"time_format": "ulid"}))
    for _ in range(2000):
        at = START + timedelta(milliseconds=random.getrandbits(40))
        key = make_key("ulid", at, random.getrandbits(80))
        text = key[: random.randint(0, 12)] + "".join(random.choices("!09:AIUZ_é", k=random.randint(0, 3)))
        assert at >= axis.position_of(text) if key >= text else at <= axis.position_of(text)


def test_collations_that_reorder_ulids_are_found(connection):
    alphabet = time_axis(parse_dataset({"time_format": "ulid"})).alphabet
    names = ("C", "en-x-icu", "cs-x-icu", "da-x-icu", "et-x-icu")
    assert [name for name in names if sorts_bytewise(connection, alphabet, name=name)] == ["C", "en-x-icu"]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"time_format": "snowflake"}, "time_epoch"),
        ({"time_format": "snowflake", "time_epoch": 1420070400}, "milliseconds"),
        ({"time_format": "snowflake", "time_epoch": 0, "time_shift": 41}, "time_shift"),
        ({"time_format": "snowflake", "time_epoch": 0, "time_tick": 0}, "time_tick"),
        ({"time_format": "ulid", "time_epoch": 0}, "only with"),
        ({"time_format": "ulid", "time_zone": "UTC"}, "time_zone"),
        ({"time_format": "uuid7", "table": None}, "with `table`"),
    ],
)
def test_an_unclear_policy_is_refused(keys, message):
    with pytest.raises(PolicyError, match=message):
        parse_dataset(keys)
