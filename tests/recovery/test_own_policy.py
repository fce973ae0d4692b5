"""Backups, drills and recoveries of a user's own policy, on PostgreSQL and S3 alone, in one shared installation."""

import re
import shutil
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from tests.recovery.own_policy import (
    DATA,
    FOREIGN,
    POLICY,
    POSTGRESQL,
    ROWS,
    SERVICES,
    SUITE,
    OwnPolicyInstallation,
    fill,
    with_probes,
)
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell
from tests.support.logins import make_logins_cheap
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.backup import api
from tiering.embedded import Stack
from tiering.model.recovery import Incident
from tiering.recovery import baseline
from tiering.settings import load_settings

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site():
    with new_directory() as parent:
        site = OwnPolicyInstallation(parent / "site")
        for name in ("deployments", "logs"):
            (site.directory / name).mkdir(parents=True)
        (site.directory / ".env").write_text(f"TIERING_BACKUP_DIR={parent / 'backups'}\n")
        (site.directory / "deployments" / "readings.suite.json").write_text(SUITE)
        site.write_policy(POLICY)
        with Stack(site.directory / ".stack", services={"postgres", "s3"}) as stack:
            stack.write_env(site.directory / ".env")
            make_logins_cheap(stack)
            drop_spare_databases(stack)
            fill(site)
            variables = Shell(site.directory, prepared=False).variables
            with subprocess.Popen([sys.executable, "-c", SERVICES], cwd=site.directory, env=variables) as services:
                site.services = services
                try:
                    wait_until(lambda: "took full backup" in site.log("postgresql-log"), "the archiver's backup")
                    site.ok("backup", "lake", "--no-prove")
                    site.wait_archived(2)
                    yield site
                finally:
                    services.terminate()


def test_tier_1_passes_after_a_simulated_corruption(site):
    report = site.drill(Incident.DATA_CORRUPTION)
    assert report["passed"], report
    assert [one["component"] for one in report["measured"]] == ["postgresql_primary", "sensors_api"]
    assert report["measured"][1]["text"].startswith("its query: 1 row ")
    assert not [note for note in report["notes"] if "has no" in note]


def test_the_commands_and_services_agree_with_the_policy(site):
    listed = site.ok("backups", "--json").json
    assert (
        {one["store"] for one in listed["due"]} == {one["store"] for one in listed["backups"]} == {"postgresql", "lake"}
    )
    assert listed["gaps"] == []
    with site.entered():
        assert api.check_configured_archives(datetime.now(UTC), timedelta(minutes=1)) == []
    site.ok("backups", "retention", "--apply")
    assert site.remarks("probes") == [("ok", "queries accepted: 1 of 1")]
    assert "no such recovery group" in site.tiering("drill", "--tier", "2").err
    assert "writing heartbeats to postgresql/main" in site.log("heartbeat")
    assert not FOREIGN.search(site.log("heartbeat") + site.log("postgresql-log"))
    assert site.log("mongodb-log") == ""


def test_a_wrong_probe_is_found_by_doctor_and_is_not_called_a_failed_recovery(site):
    wrong = {
        "syntax": "{store: postgresql, query: SELEC 1}",
        "table": "{store: postgresql, query: SELECT * FROM live.reading}",
        "writes": "{store: postgresql, query: DELETE FROM hot.readings RETURNING 1}",
        "two": "{store: postgresql, query: COMMIT; DELETE FROM hot.readings}",
        "column": "{store: lake, query: SELECT valve FROM readings}",
    }
    right = f"""right: [{{store: lake, query: SELECT * FROM readings;, min_rows: {ROWS}}},
        {{store: postgresql, query: "SELECT '100%' AS summary -- a comment"}}]"""
    definitions = [right, *(f"{name}: {probe}" for name, probe in wrong.items())]
    with site.policy(with_probes(definitions, ", ".join(["right", "archival_data", "batch_jobs", *wrong]))):
        found = site.remarks("probes")
        report = site.drill()
    assert [(verdict, text.partition(":")[0]) for verdict, text in found] == [("problem", name) for name in wrong]
    assert [(one["code"], one["subject"]) for one in report["defects"]] == [
        ("bad_probe", f"{name}: its query") for name in wrong
    ]
    assert report["failed_by"] == ["bad_probe"]
    assert re.sub(r" \(.*?\)", "", report["measured"][1]["text"]) == f"query 1: {ROWS} rows; query 2: 100%"
    assert site.count("readings") == ROWS


def test_an_endless_query_fails_the_drill_and_as_few_rows_as_on_the_primary_do_not(site):
    definitions = [
        f"few: {{store: lake, query: SELECT * FROM readings, min_rows: {ROWS + 1}}}",
        "sleeps: {store: postgresql, query: SELECT pg_sleep(3600), timeout: 1s}",
        "counts: {store: lake, query: SELECT sum(hash(range)) FROM range(1000000000000), timeout: 1s}",
    ]
    with site.policy(with_probes(definitions, "few, sleeps, counts")):
        report = site.drill()
    assert [one["code"] for one in report["defects"]] == ["slow_probe", "slow_probe"]
    assert [one["is_recovered"] for one in report["measured"]] == [True, True, False, False]
    assert f"{ROWS} rows, as on the primary" in report["measured"][1]["text"]


def test_rows_that_left_the_primary_too_are_expected_only_while_it_cannot_be_asked(site):
    probe = "some: {store: postgresql, query: SELECT * FROM public.sensors, min_rows: 1}"
    site.sql("CREATE TABLE public.sensors AS SELECT 's1' AS sensor")
    with site.policy(with_probes([probe], "some")):
        with site.entered():
            baseline.update_baseline()
        site.sql("DELETE FROM public.sensors")
        site.wait_archived()
        with new_directory() as elsewhere:
            kit = [f"TIERING_{name.upper()}={site.setting(name)}\n" for name in ("backup_dir", "backup_key")]
            (elsewhere / ".env").write_text("".join(kit))
            (defect,) = OwnPolicyInstallation(elsewhere).drill()["defects"]
        report = site.drill(Incident.PARTIAL_OUTAGE)
    assert report["passed"], report
    assert "query returned 0 rows on the restored server, but at least 1 on the primary" in defect["text"]
    assert "0 rows, as on the primary" in report["measured"][1]["text"]


def test_a_lost_machine_is_recovered_and_rebuilt(site):
    site.wait_archived()
    with new_directory() as parent:
        site.ok("recover", "--to", "latest", "--into", f"postgresql={parent / 'recovered'}")
        assert (parent / "recovered" / "PG_VERSION").exists()
        site.services.send_signal(signal.SIGSTOP)
        try:
            shutil.copytree(site.setting("backup_dir"), parent / "backups")
        finally:
            site.services.send_signal(signal.SIGCONT)
        new = OwnPolicyInstallation(parent / "new")
        new.directory.mkdir()
        kit = {"TIERING_BACKUP_DIR": str(parent / "backups"), "TIERING_BACKUP_KEY": site.setting("backup_key")}
        ran = Shell(new.directory, prepared=False, variables=kit).run("tiering rebuild --no-start")
        assert not FOREIGN.search(ran.out + ran.err), ran.out + ran.err
        assert new.count("readings") == ROWS
        assert (new.directory / "deployments" / "readings.suite.json").read_text() == SUITE
        written = [file for name in ("mongo", "redis") for file in (new.directory / ".stack" / name).rglob("*")]
        assert not [file for file in written if file.is_file()]
        settings = load_settings(new.directory / ".env")
        assert (settings.hot_mongo_url, settings.redis_url) == (None, None)


def test_a_move_after_the_lake_backup_is_measured_as_rpo_and_is_no_defect(site):
    probes = [
        "all: {store: lake, query: SELECT sum(value) || ' in all' AS summary FROM readings}",
        "new: {store: lake, query: SELECT * FROM readings WHERE sensor = 'new', min_rows: 1}",
    ]
    site.wait_archived(1)
    site.ok("backup", "lake", "--no-prove")
    [[backed_up]] = site.ok("query", "SELECT sum(value) AS total FROM readings", "--json").json["rows"]
    site.sql("INSERT INTO hot.readings VALUES ('new', now() - interval '500 days', 100)")
    site.move("readings", "hot-to-warm", "warm-to-cold", at=datetime.now(UTC))
    site.wait_archived(1)
    with site.policy(with_probes(probes, "all, new, archival_data")):
        report = site.drill()
    assert report["passed"], report
    assert f"{backed_up} in all" in report["measured"][1]["text"]
    assert "0 rows" in report["measured"][2]["text"]
    assert [note for note in report["notes"] if note.startswith("the lake has changed since its backup")]


def test_a_store_that_leaves_the_strategy_keeps_its_backups_and_frees_its_slot(site):
    before = {one["backup_id"] for one in site.ok("backups", "--json").json["backups"]}
    with site.policy(DATA):
        wait_until(lambda: "dropped the replication slot" in site.log("postgresql-log"), "the archiver to stop")
        assert site.slots() == []
        site.ok("backup", "postgresql", "--no-prove")
        retention = site.ok("backups", "retention", "--apply", "--json").json["retention"]
        assert all("backup_strategy has no" in one["refused"] for one in retention)
        assert before < {backup["backup_id"] for one in retention for backup in one["backups"] if backup["is_kept"]}
        assert [site.ok("backups", "--json").json[key] for key in ("due", "gaps")] == [[], []]
        with site.entered():
            assert api.check_configured_archives(datetime.now(UTC), timedelta(0)) == []
        assert "disaster_recovery: this section is missing" in " ".join(site.tiering("drill").err.split())
        site.sql("SELECT pg_create_physical_replication_slot('tiering', true)")
        assert [verdict for verdict, _ in site.remarks("slot")] == ["limit"]

        without_log = "  postgresql: {full: daily 02:00 UTC, retention: 30d}\n"
        site.write_policy(POLICY.replace(POSTGRESQL, without_log).replace("rpo: 1min", "rpo: 1d"))
        site.ok("backup", "postgresql")
        assert site.ok("backups", "retention", "--store", "postgresql", "--apply", "--json").json["retention"][0][
            "logs_removed"
        ]
        site.ok("drill")
    wait_until(lambda: site.slots() == [("tiering", True)], "the archiver to start again")
