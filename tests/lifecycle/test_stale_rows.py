"""While moved rows are out of step with their table, every reader gives the twin's answer or fails with a remedy."""

import secrets
import subprocess
from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import pytest
from psycopg2.errors import DependentObjectsStillExist, ObjectNotInPrerequisiteState

from tests.lifecycle.saved_stores import SavedStores
from tests.suites.hints.following import follow, printed_command, printed_commands
from tests.support.failing_commands import fail_at
from tests.support.servers.site_lake_service import SiteLakeService
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.shop import DROP_GUARD, OrdersInstallation
from tiering import errors
from tiering.access import open_sync_access

slow = pytest.mark.slow

TABLE = """
CREATE TYPE st AS ENUM ('new', 'done');
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE TABLE t (id int PRIMARY KEY, at timestamptz NOT NULL, v int, s st, size positive, note text);
CREATE INDEX ON t (at);
INSERT INTO t
SELECT n, ('{2024-01-01Z,2025-01-01Z,2026-01-01Z,2026-02-01Z,2026-06-01Z}'::timestamptz[])[1 + n / 40]
          + n % 40 * interval '2h', n, (enum_range(NULL::st))[1 + n % 2], n + 1, 'note ' || n
FROM generate_series(0, 199) n;
"""
OLD_COLD = "at < '2024-06-01'"
COLD = "at >= '2024-06-01' AND at < '2025-06-01'"
OLD_WARM = "at >= '2026-01-01' AND at < '2026-02-01'"
WARM = "at >= '2026-02-01' AND at < '2026-03-01'"
HOT = "at >= '2026-05-01'"
RANGES = (OLD_COLD, COLD, OLD_WARM, WARM, HOT)
MOVED = RANGES[:-1]
AT_THE_COLD_UNIT = "NEW.begin_at = '2025-01-01Z'"
WITHOUT_TRIGGERS = "ALTER TABLE t DISABLE TRIGGER USER;"


class Site(OrdersInstallation):
    """Each of the five ranges has 40 rows."""

    policy = """
shop: {hot_to_warm: 3mo, warm_to_cold: 6mo, retention: 10y}
sweep: {undo_window: 1d, grace: 1d}
datasets:
  t: {class: shop, table: Shop.t, time_column: at, key: [id], unit: 1mo, cold_rows: read}
"""

    def fill(self):
        self.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
        self.both(TABLE)
        self.ok("install")
        self.move("t", "hot-to-warm", "warm-to-cold")

    def ask_command(self, statement, engine):
        ran = self.tiering("query", statement, "--engine", engine, "--json")
        return ran.err if ran.code else [tuple(row) for row in ran.json["rows"]]

    def ask_view(self, statement):
        try:
            return self.sql(f"SET search_path = history; {statement}")
        except psycopg2.Error as exc:
            return str(exc)

    def ask(self, statement):
        """Return the rows or the message of both engines, and of the history view."""
        answers = [self.ask_command(statement, engine) for engine in ("auto", "postgres")]
        return [*answers, self.ask_view(statement)]

    def assert_answered(self, select, *ranges):
        for condition in ranges:
            statement = f"SELECT {select} FROM t WHERE {condition}"
            assert self.ask(statement) == [self.twin(statement)] * 3, statement

    def assert_refused(self, select, *ranges, remedy):
        for condition in ranges:
            for answer in self.ask(f"SELECT {select} FROM t WHERE {condition}"):
                assert remedy in answer, condition

    def read_with_client(self, begin, end, column):
        begin, end = (datetime.fromisoformat(day).replace(tzinfo=UTC) for day in (begin, end))
        with self.entered(), open_sync_access() as access:
            return access.read("t", begin, end, columns=[column], budget=600)


@pytest.fixture(scope="module")
def module_service():
    return SiteLakeService()


@pytest.fixture(scope="module")
def saved_stores(stack, module_settings):
    with closing(SavedStores(stack, without_mongo(module_settings))) as stores:
        yield stores


@pytest.fixture
def site(saved_stores, tmp_path, module_service):
    site = Site.configured(module_service.configure(saved_stores.settings), tmp_path)
    saved_stores.reset(site.fill)
    with closing(module_service):
        module_service.start(site)
        yield site


@pytest.fixture
def two_databases(fresh_two_database_settings, tmp_path):
    site = Site.configured(without_mongo(fresh_two_database_settings), tmp_path)
    site.set_policy((", cold_rows: read", ""))
    return site


def test_an_update_of_the_whole_table_fails_reads_of_its_column_until_it_is_converted(site):
    site.both("UPDATE t SET v = v * 100")

    site.assert_refused("sum(v)", "true", COLD, WARM, remedy="tiering convert t")
    site.assert_refused("count(*)", f"{WARM} AND v > 1000", remedy="tiering convert t")
    site.ok("install")
    site.assert_refused("count(*)", f"{WARM} AND v > 1000", f"{COLD} AND v > 1000", remedy="tiering convert t")
    site.assert_answered("count(*), max(note)", "true")
    site.assert_answered("sum(v)", HOT)
    with pytest.raises(errors.PermanentError, match="tiering convert t"):
        site.read_with_client("2026-01-01", "2026-02-01", "v")

    follow(site, site.ask_view("SELECT sum(v) FROM t"), "convert", EXPRESSION="v * 100")
    site.assert_answered("sum(v)", "true")


@slow
@pytest.mark.parametrize(
    ("migration", "select"),
    [
        ("ALTER TABLE t ALTER v TYPE int USING v * 100", "sum(v)"),
        ("ALTER TABLE t ALTER id TYPE int USING id + 1000", "count(*)"),
        ("ALTER TABLE t ALTER v TYPE numeric USING v / 100.0", "max(v)"),
        ("DROP TABLE t CASCADE; CREATE TABLE t (id int PRIMARY KEY, at timestamptz NOT NULL, v int, s st, "
         "size positive, note text)", "count(*)"),
    ],
    ids=["same-type", "key", "retyped", "recreated"],
)  # fmt: skip
def test_the_views_refuse_a_migration_before_any_command_has_run(site, migration, select):
    site.both(migration)
    for condition in (WARM, COLD, f"{WARM} AND v > 1000", f"{WARM} AND id = 1130"):
        assert "`tiering " in site.ask_view(f"SELECT {select} FROM t WHERE {condition}")
    site.assert_refused(select, "true", remedy="`tiering ")


@pytest.mark.parametrize(
    "change",
    [
        "id = id {} 1000",
        pytest.param("at = at {} interval '8h'", marks=slow),
        pytest.param("at = at {} interval '30d'", marks=slow),
        pytest.param("id = id {0} 1000, at = at {0} interval '-7d'", marks=slow),
    ],
    ids=["key", "hours", "month", "both"],
)
def test_an_update_of_every_key_or_time_fails_reads_until_the_hint_is_followed(site, change):
    migration = f"UPDATE t SET v = v * 100, {change.format('+')}"
    site.both(migration)

    site.assert_refused("sum(v)", "true", WARM, remedy="`tiering ")
    site.ok("install")
    site.assert_refused("sum(v)", COLD, f"{WARM} AND v > 1000", remedy="`tiering ")

    hint = site.ask_command("SELECT sum(v) FROM t", "auto")
    site.own(f"UPDATE t SET v = v / 100, {change.format('-')}")
    convert, untier, resume = printed_commands(hint)
    site.ok(*convert)
    site.ok(*untier)
    site.own(migration)
    site.ok(*resume)
    site.move("t", "hot-to-warm")
    site.assert_answered("sum(v), sum(id), sum(extract(epoch FROM at))::bigint", "true")


def test_an_update_of_every_key_fails_reads_after_vacuum_full_too(site):
    site.both("UPDATE t SET id = id + 1000")
    site.sql('VACUUM FULL "Shop".t')

    assert "An UPDATE of every key" in site.ask_command("SELECT sum(id) FROM t", "auto")
    site.assert_refused("sum(id)", "true", WARM, remedy="`tiering ")


def test_deleting_all_hot_rows_and_inserting_others_raises_no_alarm(site):
    insert = "INSERT INTO t SELECT n, '{}Z'::timestamptz + n % 40 * interval '2h', n FROM generate_series({}, {}) n"
    site.both("DELETE FROM t WHERE id >= 160")
    for number in range(200, 240):
        site.both(insert.format("2026-06-01", number, number))
    site.assert_answered("sum(v)", "true")
    site.ok("install")
    site.both("DELETE FROM t WHERE id >= 200; " + insert.format("2026-06-04", 240, 279))
    site.assert_answered("sum(v)", "true")


@slow
def test_a_childs_copy_of_a_migrated_time_is_refused(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(without_mongo(fresh_settings), tmp_path)
    shop.move("orders", "hot-to-warm")
    shop.both("ALTER TABLE orders ALTER created_at TYPE timestamp USING created_at + interval '8h'")

    statement = "SELECT count(*) FROM {} WHERE orders_created_at < '2025-01-02'"
    for _ in ("before", "after"):
        assert "created_at of orders" in shop.tiering("query", statement.format("items")).err
        with pytest.raises(psycopg2.Error, match="tiering convert orders"):
            shop.sql(statement.format("live.items"))
        shop.ok("install")


@slow
def test_unknown_values_of_a_new_column_are_refused_until_they_are_filled(site):
    site.both("ALTER TABLE t ADD twice int GENERATED ALWAYS AS (2 * v) STORED")
    site.ok("install")

    site.assert_refused("sum(twice)", COLD, WARM, "twice = 2", remedy="tiering convert t --set")
    site.assert_answered("sum(twice)", HOT)
    site.assert_answered("sum(v)", "true")

    follow(site, site.ask_view("SELECT sum(twice) FROM t"), "--set", EXPRESSION="2 * v")
    site.assert_answered("sum(twice)", "true")


def test_the_ordinary_work_of_an_application_raises_no_alarm(site):
    site.both("UPDATE t SET s = 'done' WHERE id > 175; UPDATE t SET note = note; DELETE FROM t WHERE id > 195")
    site.assert_answered("count(*) FILTER (WHERE s = 'done'), max(note)", "true")
    for number in range(160, 200):
        site.both(f"UPDATE t SET v = v + 1, s = 'done' WHERE id = {number}")
    site.assert_answered("sum(v), count(*) FILTER (WHERE s = 'done')", "true")
    site.sql('VACUUM FULL "Shop".t')
    site.assert_answered("sum(v), max(note)", "true")


def test_a_half_done_update_fails_the_reads_of_its_column_and_its_ranges(site):
    update = ("update", "t", "--set", "v = v * 100", "--where", "id BETWEEN 40 AND 119")
    fail_at(site, update, AT_THE_COLD_UNIT)

    site.assert_refused("sum(v)", "true", COLD, f"{OLD_WARM} AND v < 1000", remedy="tiering undo --update")
    site.assert_answered("sum(v)", OLD_COLD, WARM, HOT)
    site.assert_answered("count(*), max(note)", "true")
    with pytest.raises(errors.PermanentError, match="tiering undo --update"):
        site.read_with_client("2026-01-01", "2026-02-01", "v")
    assert "tiering undo --update" in site.tiering("delete", "t", "--where", "v < 1000").err

    site.ok(*update)
    site.twin("UPDATE t SET v = v * 100 WHERE id BETWEEN 40 AND 119")
    site.assert_answered("sum(v)", "true")
    assert "refuse_stale" not in site.sql("SELECT pg_get_viewdef('live.t')")[0][0]


@slow
def test_a_half_done_delete_and_its_half_done_undo_fail_the_reads_of_their_ranges(site):
    delete = ("delete", "t", "--where", "id BETWEEN 50 AND 99")
    fail_at(site, delete, AT_THE_COLD_UNIT)
    site.assert_refused("count(*)", "true", COLD, OLD_WARM, remedy="tiering undo --delete")
    site.assert_answered("count(*)", OLD_COLD, WARM, HOT)

    with site.uncommitted("SELECT") as reader:
        reader.rollback()
        reader.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT")
        site.ok(*delete)
        with pytest.raises(psycopg2.Error, match=r"Retry the transaction|tiering undo --delete"):
            reader.cursor().execute("SELECT count(*) FROM history.t")
    site.twin("DELETE FROM t WHERE id BETWEEN 50 AND 99")
    site.assert_answered("count(*)", "true")

    number = site.ok("delete", "t", "--where", "id BETWEEN 40 AND 109", "--json").json["number"]
    fail_at(site, ("undo", "--delete", number), "NEW.begin_at = '2026-01-01Z'")
    site.assert_refused("count(*)", "true", remedy=f"tiering undo --delete {number}")
    follow(site, site.ask_view("SELECT count(*) FROM t"), "undo")
    site.assert_answered("count(*)", "true")


def test_the_views_refuse_the_hot_rows_that_a_half_done_delete_has_left(site):
    site.both("INSERT INTO t VALUES (200, '2026-07-01Z', 1), (201, '2026-08-01Z', 1)")
    delete = ("delete", "t", "--where", "id BETWEEN 190 AND 200")
    fail_at(site, delete, "NEW.begin_at = '2026-06-01Z'")

    site.assert_refused("count(*)", HOT, remedy="tiering undo --delete")
    with pytest.raises(ObjectNotInPrerequisiteState, match="tiering undo --delete"):
        site.sql("SELECT count(*) FROM live.t_within('2026-05-01Z', 'infinity')")
    site.assert_answered("count(*)", WARM, "at >= '2026-08-01'")

    site.ok(*delete)
    site.twin("DELETE FROM t WHERE id BETWEEN 190 AND 200")
    site.assert_answered("count(*)", "true")


def test_a_view_that_does_not_know_of_a_half_done_update_refuses_a_filter_on_its_column(site):
    [(former_view,)] = site.sql("SELECT pg_get_viewdef('live.t')")
    update = ("update", "t", "--set", "v = v * 100", "--where", "id >= 80")
    statement = "SELECT count(*) FROM live.t WHERE at >= '2026-01-01' AND v BETWEEN 8000 AND 11900"

    fail_at(site, update, "NEW.begin_at IS NOT NULL")
    site.sql(f"CREATE OR REPLACE VIEW live.t AS {former_view}")
    assert site.sql(statement) == site.twin(statement.replace("live.", ""))

    fail_at(site, update, "NEW.begin_at = '2026-01-01Z'")
    site.sql(f"CREATE OR REPLACE VIEW live.t AS {former_view}")
    with pytest.raises(ObjectNotInPrerequisiteState, match="has changed only some rows"):
        site.sql(statement)

    site.ok(*update)
    site.twin("UPDATE t SET v = v * 100 WHERE id >= 80")
    site.assert_answered("sum(v)", "true")


@slow
def test_an_update_that_waits_for_a_conversion_calls_itself_an_update(site):
    site.both("UPDATE t SET v = v * 100")
    assert "Cannot update t" in site.tiering("update", "t", "--set", "note = 'x'", "--where", "id = 1").err


@slow
@pytest.mark.parametrize("migration", ["DROP TABLE t CASCADE", "ALTER TABLE t ALTER v TYPE text"])
def test_the_error_of_a_view_whose_table_has_changed_names_a_command(site, migration):
    site.own(migration)
    for statement in ("SELECT * FROM t", "SELECT count(*) FROM live.t", "SELECT * FROM t WHERE v > 1"):
        assert "`tiering " in site.ask_view(statement)


@slow
def test_a_role_that_may_not_read_the_sample_is_refused_a_rewritten_column(site):
    role = f"reader_{secrets.token_hex(4)}"
    site.sql(f"""CREATE ROLE {role}; GRANT USAGE ON SCHEMA "Shop", hot, warm, tiering TO {role};
                 GRANT SELECT ON ALL TABLES IN SCHEMA "Shop", hot, warm, tiering TO {role};
                 REVOKE SELECT ON tiering.table_evidence FROM {role}""")
    site.both("ALTER TABLE t ALTER v TYPE int USING v * 100")
    url = site.setting("hot_pg_url") + f"{'&' if '?' in site.setting('hot_pg_url') else '?'}options=-crole%3D{role}"
    with (site.directory / ".env").open("a") as file:
        file.write(f"TIERING_HOT_PG_URL='{url}'\nTIERING_WARM_PG_URL='{url}'\n")

    assert "tiering convert t" in site.ask_command("SELECT sum(v) FROM t", "auto")
    assert site.ask_command("SELECT count(note) FROM t", "auto") == [(200,)]


def test_truncate_is_refused_until_no_moved_row_is_left(site):
    with pytest.raises(ObjectNotInPrerequisiteState) as refusal:
        site.own("TRUNCATE t CASCADE")
    site.assert_answered("count(*)", "true")

    site.ok(*printed_command(str(refusal.value), "delete"))
    site.both("TRUNCATE t")
    site.assert_answered("count(*)", "true")


@slow
def test_a_child_can_be_truncated_as_the_hint_says_and_its_parents_stay(fresh_settings, tmp_path):
    shop = OrdersInstallation.open(without_mongo(fresh_settings), tmp_path)
    shop.move("orders", "hot-to-warm")
    with pytest.raises(ObjectNotInPrerequisiteState) as refusal:
        shop.own("TRUNCATE notes")

    shop.ok(*printed_command(str(refusal.value), "untier"))
    shop.both("TRUNCATE notes")
    shop.assert_all_in_place("orders", "items", "notes")


@slow
def test_a_truncation_without_the_trigger_fails_the_reads(site):
    site.both(f"{WITHOUT_TRIGGERS} TRUNCATE t")
    site.ok("install")
    site.assert_refused("count(*)", *MOVED, remedy="tiering convert t")


@slow
def test_a_separate_hot_database_refuses_truncate_only_while_rows_have_moved(two_databases):
    site = two_databases
    site.sql('CREATE SCHEMA "Shop"; SET search_path = "Shop"; ' + TABLE)
    site.sql('CREATE SCHEMA "Shop"; SET search_path = "Shop"; ' + TABLE.partition("CREATE TABLE")[0], database="warm")
    site.ok("install")
    site.own("BEGIN; TRUNCATE t; ROLLBACK")
    site.move("t", "hot-to-warm")
    with pytest.raises(ObjectNotInPrerequisiteState, match="tiering delete t"):
        site.own("TRUNCATE t")
    with pytest.raises(DependentObjectsStillExist):
        site.sql('DROP TYPE "Shop".st CASCADE', database="warm")
    site.ok("untier", "t")
    site.own("TRUNCATE t")


@pytest.mark.parametrize("statement", ["DROP TYPE st", "DROP DOMAIN positive", 'DROP SCHEMA "Shop"'])
def test_cascade_drops_no_type_of_moved_rows(site, statement):
    with pytest.raises(DependentObjectsStillExist, match="tiering enum-migration --help"):
        site.own(f"{statement} CASCADE")
    site.assert_answered("count(s), sum(size)", "true")


@slow
def test_a_replaced_enum_is_protected_in_a_restored_dump_and_dropped_after_its_migration(site, stack):
    url = site.setting("hot_pg_url")
    dump = subprocess.check_output([stack.postgres.bin / "pg_dump", url])
    site.sql(
        'DROP SCHEMA "Shop", twin, history, hot, warm, live, tiering, tiering_cold, tier_trash, tiering_stage CASCADE'
    )
    site.sql("DROP EXTENSION postgres_fdw CASCADE")
    subprocess.check_output([stack.postgres.bin / "psql", "--set", "ON_ERROR_STOP=1", url], input=dump)
    site.assert_answered("count(s)", "true")

    site.both("""ALTER TYPE st RENAME TO old; CREATE TYPE st AS ENUM ('done', 'new', 'lost');
                 ALTER TABLE t ALTER s TYPE st USING s::text::st""")
    with pytest.raises(DependentObjectsStillExist):
        site.own("DROP TYPE old CASCADE")
    site.ok("enum-migration", "begin")
    site.both("DROP TYPE old CASCADE")
    site.ok("enum-migration", "end")
    site.assert_answered("count(*) FILTER (WHERE s = 'done')", "true")


@slow
def test_a_domain_can_be_dropped_once_its_column_is_converted_or_discarded(site):
    site.both("ALTER TABLE t DROP size")
    site.ok("install")
    with pytest.raises(DependentObjectsStillExist):
        site.own("DROP DOMAIN positive CASCADE")
    site.ok("convert", "t", "--discard", "size")
    site.both("DROP DOMAIN positive CASCADE")
    site.ok("install")
    site.assert_answered("sum(v)", "true")
    site.ok("untier", "t")
    site.assert_all_in_place("t")


@slow
def test_values_that_are_dropped_against_the_advice_are_never_read_as_null(site):
    site.both("ALTER TYPE st RENAME TO old; CREATE TYPE st AS ENUM ('new', 'done')")
    site.both("ALTER TABLE t ALTER s TYPE st USING s::text::st")
    site.own(f"{DROP_GUARD}; DROP TYPE old CASCADE")

    assert "lost its values" in site.ask_command("SELECT count(s) FROM t", "auto")
    site.tiering("install")
    site.assert_refused("count(s)", WARM, remedy="lost its values")
    assert site.tiering("doctor").code == 3
