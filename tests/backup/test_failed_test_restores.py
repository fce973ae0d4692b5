"""A backup whose test restore failed does not count as recoverable, whether it or the scratch server was at fault."""

import re
import shlex
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.setups.rented_postgres import RentedShop, rented_server, run_sql
from tests.support.setups.small_vault import open_catalogue, snapshot_report
from tiering.backup import api
from tiering.backup.retention import expire_backups
from tiering.model.backup import BackupKind, BackupStrategy, StoreName, StoreStrategy
from tiering.model.watched import Series
from tiering.monitor.backups import collect_overdue_backups
from tiering.monitor.coverage import CoverageCollector
from tiering.settings import load_settings
from tiering.stores.ledger.catalogue import newest_backup_times
from tiering.stores.postgres.connection import Postgres

HANDLES = """
    CREATE DOMAIN handle AS text;
    CREATE FUNCTION to_handle(t text) RETURNS text LANGUAGE sql IMMUTABLE AS 'SELECT lower(t)::handle::text';
    CREATE TABLE people (name text, nick text GENERATED ALWAYS AS (to_handle(name)) STORED);
    INSERT INTO people VALUES ('Private Name')"""


@pytest.fixture(scope="module")
def server():
    with rented_server() as running:
        yield running


@pytest.fixture
def shop(server, fresh_settings, tmp_path):
    shop = RentedShop.create(server, fresh_settings, tmp_path)
    shop.set("scratch_pg_url", server.url("postgres"))
    shop.ok("install")
    return shop


def newest_counted(shop):
    """Return the start of the newest backup that counts, after checking that every report has the same."""
    listed_at = shop.ok("backups", "list", "--json").json["latest_recoverable"][0]["at"]
    newest = listed_at and datetime.fromisoformat(listed_at)
    with shop.entered():
        settings = load_settings()
        overdue = collect_overdue_backups(settings, shop.catalogue()).values
        coverage = CoverageCollector(settings)(datetime.now(UTC))
    assert overdue[Series("backup_overdue", "postgresql/main")] == float(newest is None)
    assert (coverage.stores[0].newest is None) == (newest is None)
    database = Postgres(settings.warm_pg_url, "ledger")
    with database.transaction("read", "the backups") as connection:
        assert newest_backup_times(connection).get(("postgresql", "main")) == newest
    database.close()
    return newest


def findings(shop):
    return [remark for remark in shop.tiering("doctor", "--json").json["remarks"] if remark["topic"] == "test restore"]


@pytest.mark.slow
def test_a_function_that_breaks_the_restore_is_named_and_an_untested_backup_with_it_does_not_count(server, shop):
    shop.sql(HANDLES)
    untested_id = shop.back_up("--no-prove")["backup_id"]
    assert newest_counted(shop)

    failed = shop.tiering("backup", "postgresql")

    assert newest_counted(shop) is None
    assert "to_handle" in failed.err
    assert "public.people" in failed.err
    assert "Private Name" not in failed.err
    untested, newest = shop.ok("backups", "list", "--json").json["backups"]
    assert (newest["state"], newest["is_recoverable"]) == ("FAILED", False)
    assert (untested["backup_id"], untested["is_recoverable"]) == (untested_id, False)
    assert newest["backup_id"] in untested["problem"]
    [finding] = findings(shop)
    assert (finding["verdict"], "to_handle" in finding["text"]) == ("problem", True)

    assert "SET search_path" in failed.err
    shop.sql("ALTER FUNCTION to_handle SET search_path = public")
    repaired = shop.back_up()
    assert newest_counted(shop) == datetime.fromisoformat(repaired["began_at"])
    assert findings(shop) == []
    url = server.url(server.create_database())
    assert shop.recover(url).code == 0
    assert run_sql(url, "TABLE people") == shop.sql("TABLE people")


@pytest.mark.slow
def test_a_backup_that_the_scratch_server_failed_can_be_tried_and_counts_once_it_passes(server, shop):
    proven = shop.back_up()
    shop.sql("INSERT INTO shops (name) VALUES ('East')")
    shop.set("scratch_pg_url", server.url("postgres", "analyst"))  # this role may not create databases

    assert shop.tiering("backup", "postgresql").code != 0

    assert newest_counted(shop) == datetime.fromisoformat(proven["began_at"])
    newest = shop.ok("backups", "list", "--json").json["backups"][-1]
    assert (newest["state"], "TIERING_SCRATCH_PG_URL" in newest["problem"]) == ("FAILED", True)
    url = server.url(server.create_database())
    recovered = shop.recover(url)
    assert recovered.code == 0
    assert "may not restore" in recovered.err
    assert proven["backup_id"] in recovered.err
    assert run_sql(url, "TABLE shops") == shop.sql("TABLE shops")

    [finding] = findings(shop)
    shop.set("scratch_pg_url", server.url("postgres"))
    shop.ok(*shlex.split(re.findall("`tiering (.*?)`", finding["remedy"])[0]))
    assert newest_counted(shop) == datetime.fromisoformat(newest["began_at"])
    assert findings(shop) == []


def fail_test_restore(catalogue, backup, at, tmp_path):
    """Run a test restore in a scratch directory that cannot be created."""
    (tmp_path / "a file").touch()
    with pytest.raises(NotADirectoryError):
        api.backups_with(catalogue, backup, tmp_path / "a file" / "scratch").prove(backup, at)


def test_retention_keeps_the_backups_in_doubt_and_also_the_good_ones_that_they_would_replace(tmp_path):
    catalogue = open_catalogue(tmp_path / "vault")
    now = datetime.now(UTC)
    backups = []
    for number in range(6):
        taken_at = now - timedelta(hours=10 - number)
        backup = snapshot_report(catalogue, tmp_path / "files", str(number), taken_at)
        backups.append(backup)
        if number < 5:
            api.backups_with(catalogue, backup, tmp_path).prove(backup, taken_at)
        if number >= 3:  # two of these have passed an earlier test restore
            fail_test_restore(catalogue, backup, taken_at + timedelta(minutes=1), tmp_path)
    rules = StoreStrategy(StoreName.APPLICATION_DATA, (), {BackupKind.FULL: timedelta()}, None)

    [result] = expire_backups(catalogue, BackupStrategy((rules,)), datetime.now(UTC), "test", apply=True)

    assert (result.plan.refused, result.skipped) == ("", "")

    kept_ids = [entry.backup.backup_id for entry in catalogue.all_entries()]
    assert kept_ids == [backups[number].backup_id for number in (1, 2, 4, 5)]
    assert [entry.is_recoverable for entry in catalogue.all_entries()] == [True, True, False, False]
