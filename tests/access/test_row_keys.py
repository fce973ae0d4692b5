"""A row's cache key follows the equality of its columns. The oracle is the table itself."""

import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID
from zoneinfo import ZoneInfo

import pandas as pd
import pytest

from tests.support.seeds import choose_seed
from tests.support.setups.access_client import EASY, run, until_values_are_taken
from tests.support.setups.installation import Installation
from tests.support.setups.killed_writer import write_and_kill
from tiering.access import open_access, open_sync_access
from tiering.settings import load_settings

ID = UUID(int=0xABCDEF)
AT = datetime(2024, 1, 4, 16, 30, tzinfo=UTC)
NAIVE = AT.replace(tzinfo=None)
SECOND = timedelta(seconds=1)
Mood = Enum("Mood", {"GLAD": "glad"}, type=str)
CACHED = {
    "uuid": [ID, str(ID).upper(), ID.hex],
    "numeric(38,0)": [Decimal(10**30 + 1), Decimal(10**30 + 2), 10**30 + 1, Decimal("-0"), 0],
    "citext": ["Kim", "KIM", "\N{KELVIN SIGN}im", "strasse", "Straße", "É", "é"],
    "timestamptz": [AT, AT.astimezone(ZoneInfo("Asia/Shanghai")), datetime.max],
    "numeric(6,2)": [Decimal("1.01"), Decimal("1.005"), "1.010", 1.01, 2, 2.0],
    "timestamp(0)": [NAIVE, NAIVE + SECOND / 4, NAIVE - SECOND / 2],
    "date": [NAIVE.date(), NAIVE, date.max],
    "char(3)": ["a", "a  ", "a ", ""],
    "varchar(2)": ["a ", "a   ", "a", "|", "\\p"],
    "bigint": [1, 1.0, True, Decimal("1.0")],
    "real": [0.1, 0.10000000149011612, 1, 1.0, 0.0, -0.0],
    "bytea": [b"a\\", bytearray(b"a\\"), memoryview(b"a\\")],
    "boolean": [True, False],
    "mood": ["glad", Mood.GLAD, "sad"],
    "token": [ID, ID.hex],
}
UNCACHED = {"inet": ["10.0.0.1", "10.0.0.1/32", "10.0.0.2"], "jsonb": ['{"a": 1}', {"a": 1.0}, {"a": 2}]}
QUICK = list(CACHED)[:4]


def install(settings, directory, types):
    site = Installation.configured(settings.model_copy(update={"journal_dir": directory / "journal"}), directory)
    site.sql("CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('glad', 'sad'); CREATE DOMAIN token AS uuid")
    site.sql("CREATE SCHEMA hot")
    policy = "user_data: {hot_to_warm: 30d, warm_to_cold: 1y, retention: 90y}\ndatasets:\n"
    for number in range(len(types)):
        site.sql(f"CREATE TABLE hot.t{number} (id {types[number]} PRIMARY KEY, value int, at timestamptz)")
        policy += f"  t{number}: {{class: user_data, time_column: at, key: [id, at], unit: 1d, state: state}}\n"
    (directory / "deployments/policies.yaml").write_text(policy)
    site.ok("install")
    return site


async def differences(access, table, spellings):
    """Return the spellings for which the client and the table disagree."""
    wrong = []
    for spelling in spellings:
        statement = f"SELECT value FROM hot.{table} WHERE id = $1"
        stored = await access.hot.fetch(statement, Decimal("1.01") if spelling == 1.01 else spelling, seconds=30)
        row = await access.read_row(table, id=spelling)
        if (row and row["value"]) != (stored[0][0] if stored else None):
            wrong.append(spelling)
    return wrong


@pytest.mark.parametrize("types", [QUICK, pytest.param([*CACHED, *UNCACHED][len(QUICK) :], marks=pytest.mark.slow)])
def test_every_spelling_reads_what_any_other_has_written(types, fresh_settings, redis_url, tmp_path):
    site = install(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path, types)

    async def check(access, table, kind):
        spellings = (CACHED | UNCACHED)[kind]
        for value, (mode, key) in enumerate((mode, key) for mode in ("real_time", "analytical") for key in spellings):
            await access.write(table, [{"id": key, "value": value}], mode=mode)
            assert await access.flush(60)
            assert not await differences(access, table, spellings), (kind, mode, key)
        expected = site.sql(f"SELECT value - {len(spellings)} FROM hot.{table} ORDER BY id")
        await access.write(table, [{"id": key, "value": value} for value, key in enumerate(spellings)])
        assert site.sql(f"SELECT value FROM hot.{table} ORDER BY id") == expected, kind
        assert not await differences(access, table, spellings), kind
        site.sql(f"UPDATE hot.{table} SET value = -1")
        return bool(await differences(access, table, spellings))

    async def work():
        async with open_access(budgets=EASY) as access:
            await until_values_are_taken(access)
            cached = [kind for number, kind in enumerate(types) if await check(access, f"t{number}", kind)]
            assert cached == [kind for kind in types if kind in CACHED]

    with site.entered():
        run(work())


@pytest.mark.slow
def test_keys_are_rounded_and_parsed_as_postgresql_does(fresh_settings, redis_url, tmp_path):
    dice = random.Random(choose_seed())
    types = ["numeric(40,2)", "timestamptz(1)", "timestamptz", "date"]
    site = install(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path, types)
    numbers = [Decimal(f"{dice.randint(-(10**35), 10**35) * 5}E-{dice.randint(0, 4)}") for _ in range(50)]
    times = [AT + timedelta(milliseconds=25 * dice.randint(-(10**11), 10**10)) for _ in range(50)]
    ticks = [pd.Timestamp(AT) + pd.Timedelta(nanoseconds=250 * dice.randrange(10**9)) for _ in range(50)]

    async def work():
        async with open_access(budgets=EASY) as access:
            await until_values_are_taken(access)
            for table, keys in (("t0", numbers), ("t1", times), ("t2", ticks), ("t3", ["January 5, 2024"])):
                for value in (1, 2):
                    await access.write(table, [{"id": key, "value": value} for key in keys], mode="analytical")
                    assert await access.flush(60)
                    stored_keys = [key for (key,) in site.sql(f"SELECT id FROM hot.{table}")]
                    assert not await differences(access, table, stored_keys)

    with site.entered():
        run(work())


@pytest.mark.slow
def test_a_replay_finds_rows_by_any_text_and_spelling(fresh_settings, redis_url, tmp_path):
    site = install(fresh_settings.model_copy(update={"redis_url": redis_url}), tmp_path, ["citext"])
    dice = random.Random(choose_seed())
    pieces = [*'a"\\,{} \t\n|股', "null", "\\n"]
    keys = sorted({"".join(dice.choices(pieces, k=dice.randint(0, 4))) for _ in range(200)})
    site.sql("INSERT INTO hot.t0 SELECT unnest(%s), 0", (keys,))
    with site.entered():
        write_and_kill(load_settings(), "t0", [{"id": key and key.upper(), "value": 1} for key in (None, *keys)])
        site.sql("DELETE FROM hot.t0 WHERE id::text = ANY(%s)", (keys[::2],))
        with open_sync_access(budgets=EASY) as access:
            assert not access.recover(60)
            assert len(access.rejected()) == len(keys[::2]) + 1
    assert dict(site.sql("SELECT id, value FROM hot.t0")) == dict.fromkeys(keys[1::2], 1)
