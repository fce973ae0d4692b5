"""Installing on tables that users created: what can be tiered, and what is rejected before anything is sealed."""

from __future__ import annotations

import contextlib
import secrets
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg2
import pytest
from pydantic import SecretStr

from tests.lifecycle.few_datasets import open_bars, prepared_bars
from tests.support.growth import calls
from tests.support.setups.installation import OMIT_COLD_ROWS
from tests.support.setups.table_dataset import NOW, InstalledTable, days_ago, own_policies
from tests.support.wait import wait_until
from tiering import errors
from tiering.embedded import Stack
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle import install
from tiering.lifecycle.integrity import validation_results
from tiering.lifecycle.runs.direct_steps import prepare_dataset
from tiering.model import Transition, Unit
from tiering.query.api import query
from tiering.settings import Settings
from tiering.stores.opening import open_stores
from tiering.stores.postgres import partitions
from tiering.stores.postgres.connection import execute, fetch_one


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[InstalledTable]:
    with prepared_bars(request) as opened:
        yield opened


def test_two_urls_for_one_database_are_rejected(world: InstalledTable) -> None:
    url = world.settings.hot_pg_url.get_secret_value()
    spelt = SecretStr(url + ("&" if "?" in url else "?") + "application_name=x")
    changed = world.settings.model_copy(update={"hot_pg_url": spelt})
    with (
        open_stores(changed, world.stores.policies) as stores,
        pytest.raises(
            errors.SettingsError, match=r"TIERING_HOT_PG_URL: this setting points to the same.*HINT: Set both"
        ),
    ):
        install.install_schemas(stores)


def test_two_databases_on_one_server_are_accepted(fresh_two_database_settings: Settings) -> None:
    with open_bars(fresh_two_database_settings) as world:
        assert not world.stores.is_one_database


def test_partitions_of_another_length_are_left_alone(world: InstalledTable) -> None:
    """A unit that lies inside a user's partition gets no partition of its own; the other units do."""
    first = days_ago(3)
    last = days_ago(-1)
    with world.stores.hot.transaction("create", "by hand") as connection:
        execute(
            connection,
            "CREATE TABLE hot.by_hand PARTITION OF hot.market_bars FOR VALUES FROM (%s) TO (%s)",
            (first, last),
        )
    world.insert_day(days_ago(0))
    world.insert_day(days_ago(4))
    rows = world.rows()
    created = install.prepare_units(world.stores, world.dataset, world.now)
    assert [unit.begin for unit in created] == [days_ago(4)]
    install.create_units(world.stores, world.dataset, [(days_ago(2), days_ago(1)), (days_ago(5), days_ago(4))])
    with world.stores.hot.transaction("list", "partitions") as connection:
        begins = [p.begin for p in partitions.list_partitions(connection, world.dataset, "hot.market_bars") if p.begin]
    assert begins == [days_ago(5), days_ago(4), first, last, days_ago(-2)]
    assert world.rows() == rows
    world.run(Transition.HOT_TO_WARM)
    assert world.rows() == rows


def test_table_referenced_by_a_foreign_key_is_rejected_before_any_row_moves(world: InstalledTable) -> None:
    """With ON DELETE CASCADE, moving bars into their partition would delete the other table's rows."""
    world.insert_day(days_ago(30))
    with world.stores.hot.transaction("refer", "notes") as connection:
        execute(
            connection,
            """CREATE TABLE notes AS SELECT symbol, market, timeframe, ts, source FROM hot.market_bars;
               ALTER TABLE notes ADD CONSTRAINT of_a_bar FOREIGN KEY (symbol, market, timeframe, ts, source)
                 REFERENCES hot.market_bars ON DELETE CASCADE""",
        )
    for attempt in (
        lambda: install.prepare_units(world.stores, world.dataset, world.now),
        lambda: prepare_dataset(world.stores, world.dataset.name, world.now, "test"),
    ):
        with pytest.raises(errors.SchemaMismatch, match="notes: of_a_bar"):
            attempt()
    with world.stores.hot.transaction("count", "notes") as connection:
        assert fetch_one(connection, "SELECT count(*) FROM notes") == (60,)


def test_partition_sizes_are_read_only_on_request(world: InstalledTable) -> None:
    world.insert_day(days_ago(0))
    install.prepare_units(world.stores, world.dataset, NOW)
    parent = partitions.hot_parent(world.dataset)
    unit = Unit(world.dataset.name, days_ago(0), days_ago(-1))
    with world.stores.hot.transaction("list", parent) as connection:
        assert {part.size_bytes for part in partitions.list_partitions(connection, world.dataset, parent)} == {0}
        sizes = {
            part.name: part.size_bytes
            for part in partitions.list_partitions(connection, world.dataset, parent, with_sizes=True)
        }
        found = partitions.find_partition(connection, world.dataset, parent, unit)
    assert found is not None
    assert 0.3 * found.size_bytes < sizes.pop(found.name) <= found.size_bytes
    assert sizes[partitions.hot_partition(Unit(unit.dataset, days_ago(-1), days_ago(-2)))] == 0, "it has no page"


@pytest.mark.slow
def test_number_of_bounds_that_a_move_reads_is_independent_of_the_partition_count(world: InstalledTable) -> None:
    def read(day: int) -> int:
        world.insert_day(days_ago(day))
        (move_id,) = world.begin(Transition.HOT_TO_WARM)
        return calls(lambda: lifecycle.run_move(world.stores, move_id, NOW, "test"), "_parse_bounds")

    world.insert_day(days_ago(0))
    among_few = read(20)
    install.create_units(world.stores, world.dataset, [(days_ago(day + 1), days_ago(day)) for day in range(30, 50)])
    assert read(21) == among_few > 0


COLUMNS = """symbol text {collation} NOT NULL, market text NOT NULL {reference}, timeframe text NOT NULL,
    ts {time} NOT NULL, open numeric(18, 8), high numeric(18, 8), low numeric(18, 8), close numeric(18, 8),
    volume bigint, amount numeric(18, 2), source text NOT NULL {more}"""
PLAIN = {"collation": "", "reference": "", "time": "timestamptz", "more": ""}
OWN = {
    "collation": 'COLLATE "C"',
    "reference": "REFERENCES markets ON DELETE CASCADE",
    "more": """, number bigint GENERATED ALWAYS AS IDENTITY, serial bigint GENERATED BY DEFAULT AS IDENTITY,
               change numeric(18, 8) GENERATED ALWAYS AS (close - open) STORED""",
}


def create(settings: Settings, **parts: str) -> None:
    """Create the bars table as a user would, before anything is installed in the database."""
    columns = COLUMNS.format(**PLAIN | parts)
    ask(
        settings,
        f"""CREATE SCHEMA hot;
            CREATE TABLE markets (market text PRIMARY KEY);
            INSERT INTO markets VALUES ('US'), ('CN');
            CREATE TABLE hot.market_bars ({columns}, PRIMARY KEY (symbol, market, timeframe, ts, source))
              PARTITION BY RANGE (ts)""",
    )


def ask(settings: Settings, statement: str) -> list[tuple[object, ...]]:
    """Run statements as the database's owner, and return the rows of the last one."""
    connection = psycopg2.connect(settings.hot_pg_url.get_secret_value())
    with contextlib.closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description is not None else []


@pytest.mark.slow
def test_user_defined_columns_and_keys_survive_every_tier(fresh_settings: Settings) -> None:
    """Identity, generated and collated columns and a foreign key survive every tier and block nothing."""
    create(fresh_settings, **OWN)
    with open_bars(fresh_settings) as world:
        for days in (800, 30, 0):
            world.insert_day(days_ago(days))
        rows = world.rows()
        assert len({row[11] for row in rows}) == len(rows), "the identity values are distinct"
        for transition in (Transition.HOT_TO_WARM, Transition.COMPRESS, Transition.WARM_TO_COLD):
            assert world.run(transition), transition
            assert world.rows() == rows, transition
        world.insert_day(days_ago(30), source="late")
        world.run(Transition.HOT_TO_WARM, Transition.MERGE)
        assert len(world.rows()) == len(rows) + 60
        count = "SELECT count(*) FROM live.market_bars WHERE symbol = 'S1' AND symbol < 'a'"
        assert ask(fresh_settings, OMIT_COLD_ROWS + count) != [(0,)]
        ask(fresh_settings, "DELETE FROM markets WHERE market = 'CN'")
        referring = ask(fresh_settings, "SELECT conrelid::regclass::text FROM pg_constraint WHERE contype = 'f'")
        assert not [name for (name,) in referring if str(name).startswith(("warm", "tier_trash", "tiering_stage"))]


@pytest.mark.slow
def test_user_created_partitions(fresh_settings: Settings) -> None:
    """One without a CHECK of its bounds is scanned first, without blocking others. One without an upper bound stays."""
    create(fresh_settings)
    with open_bars(fresh_settings) as world:
        for name, begin, end in (
            ("old", "MINVALUE", f"'{days_ago(100)}'"),
            ("by_hand", f"'{days_ago(30)}'", f"'{days_ago(29)}'"),
            ("future", f"'{days_ago(-50)}'", "MAXVALUE"),
        ):
            ask(
                fresh_settings,
                f"CREATE TABLE hot.{name} PARTITION OF hot.market_bars FOR VALUES FROM ({begin}) TO ({end})",
            )
        for days in (400, 30, 0, -60):
            world.insert_day(days_ago(days))
        rows = world.rows()
        receipts = world.run(Transition.HOT_TO_WARM)
        assert [receipt.unit.begin for receipt in receipts] == [days_ago(30)]
        assert world.rows() == rows
        (check,) = ask(
            fresh_settings,
            """SELECT convalidated FROM pg_constraint WHERE conname = 'tiering_bounds'
               AND conrelid = (SELECT inhrelid FROM pg_inherits WHERE inhparent = 'warm.market_bars'::regclass)""",
        )
        assert check == (True,)


WATCH = """
    CREATE TABLE public.scans (at_begin bigint, meanwhile bigint);
    CREATE FUNCTION watch() RETURNS event_trigger LANGUAGE plpgsql AS $$
    DECLARE so_far bigint := pg_stat_get_xact_numscans({table});
    BEGIN
        IF tg_event = 'ddl_command_start' THEN
            INSERT INTO public.scans SELECT so_far FROM pg_locks
            WHERE pid = pg_backend_pid() AND relation = 'hot.market_bars'::regclass AND mode = 'AccessExclusiveLock';
        ELSE
            UPDATE public.scans SET meanwhile = so_far - at_begin WHERE meanwhile IS NULL;
        END IF;
    END $$;
    CREATE EVENT TRIGGER begins ON ddl_command_start WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION watch();
    CREATE EVENT TRIGGER ends ON ddl_command_end WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION watch()"""
"""Counts the table scans that ALTER TABLE runs while its session holds an exclusive lock on the bars."""


@pytest.mark.slow
def test_user_created_partition_is_not_scanned_under_an_exclusive_lock(world: InstalledTable) -> None:
    bounds = f"FROM ('{days_ago(30)}') TO ('{days_ago(29)}')"
    ask(world.settings, f"CREATE TABLE hot.by_hand PARTITION OF hot.market_bars FOR VALUES {bounds}")
    for days in (30, 0):
        world.insert_day(days_ago(days))
    ((table,),) = ask(world.settings, "SELECT 'hot.by_hand'::regclass::oid")
    ask(world.settings, WATCH.format(table=table))
    assert world.run(Transition.HOT_TO_WARM)
    assert ask(world.settings, "SELECT sum(meanwhile) FROM scans") == [(0,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "then", "cause"),
    [
        ({"time": "timestamp"}, "", "ts is not a timestamp with time zone.*time_zone: UTC"),
        ({"time": "bigint"}, "", "how its numbers represent a time.*time_format: epoch_seconds"),
        (
            {},
            "CREATE TABLE hot.market_bars_default PARTITION OF hot.market_bars DEFAULT",
            "default partition named hot.market_bars_default.*name the partition hot.market_bars_late",
        ),
        (
            {"more": ", change numeric(18, 8) GENERATED ALWAYS AS (close - open) VIRTUAL"},
            "",
            "virtual generated columns, which cannot be copied: change.*STORED",
        ),
    ],
)
def test_unsuitable_table_is_rejected_with_the_reason(
    fresh_settings: Settings, parts: dict[str, str], then: str, cause: str
) -> None:
    create(fresh_settings, **parts)
    if then:
        ask(fresh_settings, then)
    with pytest.raises(errors.SchemaMismatch, match=cause), open_bars(fresh_settings):
        pass
    assert ask(fresh_settings, "SELECT to_regclass('hot.market_bars_sealed')") == [(None,)], "nothing was created"


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "name_of_source"), [("LATIN1", "Börse"), ("EUC_CN", "东方财富")])
def test_database_with_another_encoding_can_be_tiered(stack, fresh_settings, encoding, name_of_source):
    name = f"latin_{secrets.token_hex(3)}"
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        locale = "LOCALE_PROVIDER libc LOCALE 'C' TEMPLATE template0"
        cursor.execute(f"CREATE DATABASE {name} ENCODING '{encoding}' {locale}")
        url = SecretStr(stack.postgres.url(name))
        with open_bars(fresh_settings.model_copy(update={"hot_pg_url": url, "warm_pg_url": url})) as world:
            for days in (800, 0):
                world.insert_day(days_ago(days))
            with world.stores.hot.transaction("name", "the source") as hot, hot.cursor() as change:
                change.execute("UPDATE hot.market_bars SET source = %s WHERE symbol = 'S1'", (name_of_source,))
            rows = world.rows()
            assert name_of_source in str(rows)
            for transition in (Transition.HOT_TO_WARM, Transition.WARM_TO_COLD):
                assert {receipt.state for receipt in world.run(transition)} == {"COMMITTED"}, transition
            assert world.rows() == rows
            stored = validation_results.read_result(world.stores.warm, f"market_bars/{days_ago(800):%Y-%m-%d}")
            assert "low ≤ high" in validation_results.to_text(stored.validation)
        cursor.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture(scope="module")
def followed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    """A server with `wal_level = logical`."""
    with Stack(tmp_path_factory.mktemp("followed"), services={"postgres", "s3"}) as stack:
        with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
            cursor.execute("ALTER SYSTEM SET wal_level = logical")
        stack.restart("postgres")
        yield stack


def open_followed(stack: Stack, name: str, published: str) -> Settings:
    """Create a database of bars with a logical replication slot and a trigger that logs every DELETE."""
    with stack.postgres.connect("postgres") as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE DATABASE {name}")
    url = SecretStr(stack.postgres.url(name))
    bucket = name.replace("_", "-")
    stack.s3.client().create_bucket(Bucket=bucket)
    settings = stack.settings().model_copy(update={"hot_pg_url": url, "warm_pg_url": url, "lake_bucket": bucket})
    create(settings)
    ask(
        settings,
        """CREATE TABLE deleted (ts timestamptz);
           CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS
             'BEGIN INSERT INTO deleted VALUES (old.ts); RETURN NULL; END';
           CREATE TRIGGER log AFTER DELETE ON hot.market_bars FOR EACH ROW EXECUTE FUNCTION log();
           CREATE TABLE hot.market_bars_late PARTITION OF hot.market_bars DEFAULT""",
    )
    ask(settings, f"CREATE PUBLICATION feed FOR {published}")
    with open_stores(settings, own_policies()) as stores:
        install.install_schemas(stores, allowed_publications=["feed"])
    ask(settings, f"SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")
    return settings


def received(settings: Settings, name: str) -> Counter[str]:
    """Count the changes to hot tables that a subscriber receives: I for INSERT, D for DELETE, T for TRUNCATE."""
    news = ask(
        settings,
        f"""SELECT data FROM pg_logical_slot_get_binary_changes('{name}', NULL, NULL,
              'proto_version', '1', 'publication_names', 'feed')""",
    )
    hot = set()
    kinds = Counter[str]()
    for (message,) in news:
        kind = bytes(message[:1])
        table = bytes(message[1:5])
        if kind == b"R" and bytes(message[5:9]) == b"hot\0":
            hot.add(table)
        elif table in hot:
            kinds[kind.decode()] += 1
    return kinds


@pytest.mark.slow
@pytest.mark.parametrize("published", ["ALL TABLES", "TABLE hot.market_bars", "TABLES IN SCHEMA hot"])
def test_moving_rows_between_tables_is_invisible_to_subscribers_and_triggers(followed: Stack, published: str) -> None:
    """Subscribers receive each row once, and the user's DELETE trigger never fires.

    This holds when early rows move into their partition, when units leave, and when late rows are merged.
    """
    name = "f_" + published.split()[-1].replace(".", "_").lower()
    settings = open_followed(followed, name, published)
    with open_bars(settings) as world:
        told = 0
        for source in ("test", "late"):
            told += world.insert_day(days_ago(30), source=source) + world.insert_day(days_ago(0), source=source)
            rows = world.rows()
            assert world.run(Transition.HOT_TO_WARM, Transition.MERGE)
            assert world.rows() == rows
        ask(settings, "DELETE FROM hot.market_bars WHERE symbol = 'S1'")
        assert received(settings, name) == {"I": told, "D": 40}
        assert ask(settings, "SELECT count(*) FROM deleted") == [(40,)], "the trigger works as before"


@pytest.mark.slow
def test_a_query_finds_rows_that_leave_a_published_late_partition_after_its_snapshot(followed: Stack) -> None:
    settings = open_followed(followed, "f_asked", "TABLE hot.market_bars")
    with open_bars(settings) as world, ThreadPoolExecutor() as pool:
        rows = world.insert_day(days_ago(30))
        with world.stores.warm.transaction("hold up", "the query") as connection:
            partitions.lock_table(connection, "tiering.rehydrated", "ACCESS EXCLUSIVE")  # it is read before any row
            answer = pool.submit(query, world.stores, "SELECT ts FROM market_bars")
            wait_until(lambda: ask(settings, "SELECT pid FROM pg_locks WHERE NOT granted"))
            assert install.prepare_units(world.stores, world.dataset, NOW)
        assert answer.result().num_rows == rows


@pytest.mark.slow
def test_a_published_late_partition_keeps_its_rows(followed: Stack) -> None:
    settings = open_followed(followed, "f_late", "TABLE hot.market_bars_late")
    with open_bars(settings) as world:
        world.insert_day(days_ago(30))
        world.insert_day(days_ago(0))
        with pytest.raises(errors.SchemaMismatch, match=r"subscribers of feed .* ALTER PUBLICATION feed DROP TABLE"):
            world.run(Transition.HOT_TO_WARM)
        assert len(world.rows()) == 120
        ask(settings, "ALTER PUBLICATION feed DROP TABLE hot.market_bars_late")
        ask(settings, "ALTER PUBLICATION feed ADD TABLE hot.market_bars")
        assert world.run(Transition.HOT_TO_WARM)
        assert len(world.rows()) == 120
