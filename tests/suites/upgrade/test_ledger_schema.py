"""The ledger's schema version: migration on first use, concurrent installers, other roles, and newer ledgers."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg2
import pytest
from psycopg2.extensions import make_dsn
from pydantic import SecretStr

import tiering.sql
from tests.support.setups.few_datasets import FewDatasets
from tests.support.setups.installation import days_ago
from tests.support.setups.table_dataset import own_policies
from tiering import errors
from tiering.model import State
from tiering.model.unfinished import WorkKind
from tiering.monitor.doctor import run_checks
from tiering.monitor.plan.doctor import DoctorVerdict
from tiering.sql import LEDGER_VERSION
from tiering.stores.ledger.records import MoveKind
from tiering.stores.ledger.schema import LedgerDatabase, install_ledger
from tiering.stores.ledger.unfinished import read_open_work
from tiering.stores.ledger.units import Ledger
from tiering.stores.postgres.connection import Postgres, fetch, take_advisory_lock
from tiering.upgrade.steps import STEPS

DEFINITIONS = """
    SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable, column_default, is_identity)
    FROM information_schema.columns WHERE table_schema = 'tiering'
    UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'tiering'
    UNION ALL SELECT conrelid::regclass || ' ' || pg_get_constraintdef(oid) FROM pg_constraint
              WHERE connamespace = 'tiering'::regnamespace
    UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'tiering'::regnamespace
    UNION ALL SELECT nspname::text FROM pg_namespace WHERE nspname !~ '^pg_' ORDER BY 1"""
NEW_COLUMN = "SELECT count(keep_until) FROM tiering.trash"
FIRST_USE = """
import os, pydantic
from tiering.stores.ledger.schema import LedgerDatabase
LedgerDatabase(pydantic.SecretStr(os.environ["URL"])).connect()
"""


def run(url, statement):
    with closing(psycopg2.connect(url.get_secret_value())) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description is not None else []


def use(url, statement, **options):
    with closing(LedgerDatabase(url, **options)) as database, database.transaction("read", "it") as connection:
        return fetch(connection, statement)


def install(url, **options):
    with closing(Postgres(url, "warm")) as database:
        install_ledger(database, **options)


def create_version_1(url):
    run(url, tiering.sql.read("schemas") + tiering.sql.read("ledger"))
    run(url, "INSERT INTO tiering.hold (dataset, reason, placed_by) VALUES ('news', 'a case', 'legal')")


def version_of(url):
    is_versioned = run(url, "SELECT to_regclass('tiering.schema_version')") != [(None,)]
    return int(run(url, "SELECT version_num FROM tiering.schema_version")[0][0]) if is_versioned else 1


def ledger_remark(settings):
    [remark] = [one for one in run_checks(settings, own_policies()) if (one.server, one.topic) == ("ledger", "version")]
    return remark


@pytest.fixture
def url(fresh_settings):
    return fresh_settings.warm_pg_url


@pytest.fixture
def role(url):
    """A login role without privileges, and its URL."""
    name = f"role_{secrets.token_hex(4)}"
    password = secrets.token_hex(8)
    run(url, f"CREATE ROLE {name} LOGIN PASSWORD '{password}'")
    yield name, SecretStr(make_dsn(url.get_secret_value(), user=name, password=password))
    run(url, f"DROP OWNED BY {name} CASCADE; DROP ROLE {name}")


def test_version_1_is_migrated_on_first_use_and_then_equals_a_fresh_ledger(fresh_two_database_settings):
    fresh = fresh_two_database_settings.hot_pg_url
    old = fresh_two_database_settings.warm_pg_url
    install(fresh)
    create_version_1(old)
    run(old, "CREATE TABLE public.alembic_version AS SELECT 'of the application' AS version_num")
    assert run(old, DEFINITIONS) != run(fresh, DEFINITIONS)

    assert use(old, NEW_COLUMN) == [(0,)]
    assert version_of(old) == version_of(fresh) == LEDGER_VERSION
    assert run(old, DEFINITIONS) == run(fresh, DEFINITIONS)
    assert run(old, "SELECT reason FROM tiering.hold") == [("a case",)]
    assert run(old, "TABLE public.alembic_version") == [("of the application",)]


def test_only_a_migrated_ledger_has_an_undecided_age_rule_and_pending_steps(fresh_two_database_settings):
    fresh = fresh_two_database_settings.hot_pg_url
    old = fresh_two_database_settings.warm_pg_url
    create_version_1(old)
    for repair in (False, True):
        install(fresh, repair=repair)
        install(old, repair=repair)
        assert run(fresh, "TABLE tiering.setting") == []
        assert dict(run(old, "TABLE tiering.setting")) == {
            "default_age_from": "undecided",
            "has_earlier_policy_search": "true",
        }
        assert run(fresh, "TABLE tiering.pending_step") == []
        assert run(old, "TABLE tiering.pending_step ORDER BY 1") == [(number,) for number in STEPS]


OLD_MOVES = {
    **{MoveKind(name): (name, "", "{}") for name in ("merge", "compress", "archive", "expire", "untier")},
    MoveKind.HOT_TO_WARM: ("hot-to-warm", "warm.bars_p2024", "{}"),
    MoveKind.HOT_TO_COLD: ("hot-to-warm", "s3://lake/bars/a.parquet", "{}"),
    MoveKind.WARM_TO_COLD: ("warm-to-cold", "s3://lake/bars/a.parquet", "{}"),
    MoveKind.DELETE: ("delete", "", '{"delete": 7, "selected": 0, "updated_field_ids": []}'),
    MoveKind.UPDATE: ("delete", "", '{"delete": 7, "selected": 1, "updated_field_ids": [3]}'),
    MoveKind.CONVERT: ("delete", "", '{"delete": 7, "tier": "warm"}'),
    MoveKind.REOPEN: ("delete", "", '{"delete": 7, "reopened_count": 2}'),
}


def add_old_move(url, transition, target, details):
    run(
        url,
        f"""INSERT INTO tiering.move (dataset, begin_at, end_at, generation, transition, state, target, details)
            VALUES ('bars', '2024-01-05Z', '2024-01-06Z', 1, '{transition}', 'COMMITTED', '{target}', '{details}')""",
    )


def read_moves(url, **options):
    with closing(LedgerDatabase(url, **options)) as database:
        return Ledger(database).moves("bars", [State.COMMITTED])


def test_every_old_move_has_its_kind_before_and_after_the_migration(url):
    assert OLD_MOVES.keys() == set(MoveKind)
    create_version_1(url)
    for columns in OLD_MOVES.values():
        add_old_move(url, *columns)
    expected = [(kind, columns[0]) for kind, columns in OLD_MOVES.items()]
    for migrates in (False, True):
        assert [(move.kind, move.transition) for move in read_moves(url, migrates=migrates)] == expected
    assert run(url, "SELECT kind, transition FROM tiering.move ORDER BY move_id") == expected


def test_the_details_of_old_moves_are_converted(url):
    objects = [
        ["grant", "GRANT SELECT ON", "TO a"],
        ["reference", "ALTER TABLE", "ADD b"],
        ["index", "INDEX ON", "(c)"],
    ]
    create_version_1(url)
    add_old_move(url, "hot-to-warm", "", json.dumps({"partition": "Shop.of.May", "partition_objects": objects}))
    add_old_move(url, "merge", "", '{"late": true}')

    first, merge = read_moves(url)

    assert first.partition.definition.statements == (
        ("filled", 'GRANT SELECT ON "Shop"."of.May" TO a'),
        ("foreign_keys", 'ALTER TABLE tiering_stage."of.May" ADD b'),
        ("empty", 'INDEX ON tiering_stage."of.May" (c)'),
    )
    assert merge.merge.late_table == ""


def test_an_unfinished_discard_of_version_7_is_still_unfinished(url):
    install(url)
    state = json.dumps({"operation": WorkKind.DISCARD, "number": 3, "lock": "a lock"})
    run(url, f"INSERT INTO tiering.table_evidence VALUES ('bars/discard 3', 1, '{state}', '[]')")
    run(url, "UPDATE tiering.schema_version SET version_num = '7'")
    with closing(LedgerDatabase(url)) as database, database.transaction("read", "it") as connection:
        assert [(work.kind, work.number) for work in read_open_work(connection, ["bars"])] == [(WorkKind.DISCARD, 3)]


def test_repair_recreates_what_was_dropped(url):
    install(url)
    whole = run(url, DEFINITIONS)
    run(url, "DROP TABLE tiering.backup")
    install(url, repair=True)
    assert (run(url, DEFINITIONS), version_of(url)) == (whole, LEDGER_VERSION)


def test_a_reader_is_told_what_to_run_and_keeps_its_privileges(url, role):
    name, reader = role
    create_version_1(url)
    run(url, f"GRANT USAGE ON SCHEMA tiering TO {name}; GRANT SELECT ON ALL TABLES IN SCHEMA tiering TO {name}")
    replica = SecretStr(make_dsn(url.get_secret_value(), options="-c default_transaction_read_only=on"))
    for login, options in ((reader, {}), (replica, {}), (url, {"migrates": False})):
        assert use(login, "SELECT reason FROM tiering.hold", **options) == [("a case",)]
        with pytest.raises(
            errors.LedgerVersionMismatch, match=rf"version 1, .* needs {LEDGER_VERSION}.*`tiering install`"
        ):
            use(login, NEW_COLUMN, **options)
    assert version_of(url) == 1

    install(url)
    tables = {table for (table,) in run(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'tiering'")}
    for table in tables - {"validation_sample"}:
        use(reader, f"SELECT count(*) FROM tiering.{table}")
    with pytest.raises(errors.AccessDenied):  # it quotes rows of datasets, which this role could not read before
        use(reader, "SELECT count(*) FROM tiering.validation_sample")


def test_a_migration_by_a_superuser_leaves_the_ledger_with_its_owner(url, role):
    name, owner = role
    [(database,)] = run(url, "SELECT current_database()")
    run(url, f"GRANT CREATE ON DATABASE {database} TO {name}")
    create_version_1(owner)
    use(url, NEW_COLUMN)
    assert run(url, "SELECT DISTINCT tableowner FROM pg_tables WHERE schemaname = 'tiering'") == [(name,)]
    install(owner, repair=True)


def test_an_interrupted_migration_changes_nothing(url):
    create_version_1(url)
    before = run(url, DEFINITIONS)
    with closing(psycopg2.connect(url.get_secret_value())) as reader, ThreadPoolExecutor(1) as thread:
        fetch(reader, "SELECT FROM tiering.trash")
        migration = thread.submit(install, url)
        kill = (
            "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted AND relation = 'tiering.trash'::regclass"
        )
        while not migration.done():
            run(url, f"{kill} AND database = (SELECT oid FROM pg_database WHERE datname = current_database())")
        assert isinstance(migration.exception(), errors.StoreUnavailable)
    assert run(url, DEFINITIONS) == before
    assert use(url, NEW_COLUMN) == [(0,)]


@pytest.mark.slow
def test_a_newer_ledger_is_refused_by_name(fresh_settings, tmp_path):
    site = FewDatasets.on(fresh_settings, tmp_path, "market_bars", "news")
    site.sql(f"UPDATE tiering.schema_version SET version_num = '{LEDGER_VERSION + 1}'")
    hold = ("hold", "place", "news", "--reason", "a case")
    for words in (("install",), ("run", "hot-to-warm"), ("sweep",), ("fsck",), hold):
        ran = site.tiering(*words)
        assert ran.code == 1, words
        said = " ".join((ran.err + ran.out).split())
        assert (
            f"schema version {LEDGER_VERSION + 1}, but this program supports only versions up to {LEDGER_VERSION}"
            in said
        ), words
    assert site.sql("SELECT count(*) FROM tiering.hold") == [(0,)]
    assert ledger_remark(fresh_settings).verdict is DoctorVerdict.PROBLEM


def test_the_ledger_refuses_a_released_program_but_not_manual_sql(url):
    install(url)
    released = SecretStr(make_dsn(url.get_secret_value(), application_name="tiering"))
    hold = "INSERT INTO tiering.hold (dataset, reason, placed_by) VALUES ('news', 'a case', 'legal')"
    for statement in (hold, "UPDATE tiering.move SET lease_epoch = lease_epoch + 1", tiering.sql.read("ledger")):
        with pytest.raises(psycopg2.Error, match=rf"version {LEDGER_VERSION}, but .* only versions up to 1"):
            run(released, statement)
    run(url, hold)


@pytest.mark.slow
def test_doctor_shows_the_version_and_does_not_migrate(fresh_settings, url):
    create_version_1(url)
    assert ledger_remark(fresh_settings).text.startswith("schema version 1;")
    assert version_of(url) == 1
    install(url)
    assert ledger_remark(fresh_settings).text == f"schema version {LEDGER_VERSION}"


@pytest.mark.slow
def test_concurrent_processes_migrate_once(url):
    create_version_1(url)
    variables = os.environ | {"URL": url.get_secret_value()}
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"
    with closing(psycopg2.connect(url.get_secret_value())) as gate:
        take_advisory_lock(gate, "tiering.install")
        processes = [subprocess.Popen([sys.executable, "-c", FIRST_USE], env=variables) for _ in range(3)]
        while run(url, waiting) != [(3,)] and all(process.poll() is None for process in processes):
            run(url, "SELECT pg_sleep(0.05)")
    assert [process.wait() for process in processes] == [0, 0, 0]
    assert run(url, "TABLE tiering.schema_version") == [(str(LEDGER_VERSION),)]


@pytest.mark.slow
def test_commands_work_on_the_databases_of_a_release_without_install(fresh_two_database_settings, tmp_path):
    site = FewDatasets.on(fresh_two_database_settings, tmp_path, "market_bars")
    site.sql("DROP TABLE tiering.hot_mark")
    site.sql("DROP SCHEMA tiering CASCADE", database="warm")
    create_version_1(fresh_two_database_settings.warm_pg_url)
    for days in (0, 800):
        site.add_bars(days_ago(days), 2)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    assert site.sql("SELECT tier FROM tiering.unit", database="warm") == [("cold",)]
    assert site.count("market_bars") == 4
