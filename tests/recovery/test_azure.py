"""Backups, a drill, PITR and a rebuild of an installation that has its lake and its backups on Azurite."""

import subprocess
import sys
from datetime import UTC, datetime

import pytest

from tests.recovery.own_policy import POLICY, ROWS, SERVICES, SUITE, OwnPolicyInstallation, fill, with_probes
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell
from tests.support.logins import make_logins_cheap
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


def test_a_lost_machine_and_a_lost_container_are_recovered_from_azure_alone(azurite):
    kit = f"""TIERING_LAKE={azurite.address("journey-lake")}
TIERING_BACKUP_BUCKET={azurite.address("journey-backups/shop")}
TIERING_AZURE_CONNECTION_STRING='{azurite.login}'
"""
    with new_directory() as parent:
        site = OwnPolicyInstallation(parent / "site")
        for name in ("deployments", "logs"):
            (site.directory / name).mkdir(parents=True)
        (site.directory / ".env").write_text(kit)
        (site.directory / "deployments" / "readings.suite.json").write_text(SUITE)
        site.write_policy(POLICY)
        with Stack(site.directory / ".stack", services={"postgres"}) as stack:
            stack.write_env(site.directory / ".env")
            make_logins_cheap(stack)
            drop_spare_databases(stack)
            fill(site)
            variables = Shell(site.directory, prepared=False).variables
            with subprocess.Popen([sys.executable, "-c", SERVICES], cwd=site.directory, env=variables) as services:
                try:
                    wait_until(lambda: "took full backup" in site.log("postgresql-log"), "the archiver's backup")
                    assert "PROVEN" in site.ok("backup", "lake", "--json").out
                    site.wait_archived(2)
                    _drill_without_the_lake(site, azurite)
                    site.sql("INSERT INTO hot.readings VALUES ('only in the WAL', now(), 1)")
                    site.wait_archived(1)
                    before_mistake = datetime.now(UTC)
                    site.sql("DELETE FROM hot.readings")
                    site.wait_archived(1)
                finally:
                    services.terminate()

        new = OwnPolicyInstallation(parent / "new")
        new.directory.mkdir()
        (new.directory / ".env").write_text(f"{kit}TIERING_BACKUP_KEY={site.setting('backup_key')}\n")
        site.directory.rename(parent / "lost")
        Shell(new.directory, prepared=False).run(f"tiering rebuild --no-start --to {before_mistake.isoformat()}")
        assert new.count("readings") == ROWS + 1
        new.ok("fsck", "--deep")
        assert not any(new.directory.glob(".stack/s3/*"))


def _drill_without_the_lake(site, azurite):
    [[total]] = site.ok("query", "SELECT sum(value) AS total FROM readings", "--json").json["rows"]
    azurite.container("journey-lake").delete_container()
    probe = "all: {store: lake, query: SELECT sum(value) || ' in all' AS summary FROM readings}"
    with site.policy(with_probes([probe], "all, archival_data")):
        report = site.drill()
    assert report["passed"], report
    assert f"{total} in all" in report["measured"][1]["text"]
    assert site.tiering("backup", "lake").code == 1
