"""Backups, a drill and a rebuild of an installation whose lake is a directory, without any S3 server."""

import shutil
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from tests.recovery.own_policy import (
    POLICY,
    ROWS,
    SERVICES,
    SUITE,
    OwnPolicyInstallation,
    fill,
    with_probes,
)
from tests.suites.hints.following import printed_command
from tests.suites.runbooks.lost import new_directory
from tests.suites.runbooks.pages import Shell
from tests.support.logins import make_logins_cheap
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering.embedded import Stack

pytestmark = pytest.mark.slow


def test_a_lost_directory_is_drilled_restored_and_rebuilt():
    with new_directory() as parent:
        site = OwnPolicyInstallation(parent / "site")
        lake = parent / "lake"
        for name in ("deployments", "logs"):
            (site.directory / name).mkdir(parents=True)
        (site.directory / ".env").write_text(f"TIERING_BACKUP_DIR={parent / 'backups'}\nTIERING_LAKE={lake}\n")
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
                    site.ok("backup", "lake")
                    site.wait_archived(2)
                    _drill_without_the_lake(site, lake)
                finally:
                    services.terminate()
            _restore_in_place(site, lake)

        shutil.rmtree(lake)
        new = OwnPolicyInstallation(parent / "new")
        new.directory.mkdir()
        kit = {"TIERING_BACKUP_DIR": str(parent / "backups"), "TIERING_BACKUP_KEY": site.setting("backup_key")}
        (new.directory / ".env").write_text("".join(f"{name}={value}\n" for name, value in kit.items()))
        assert "TIERING_LAKE" in new.tiering("rebuild", "--no-start").err
        with (new.directory / ".env").open("a") as file:
            file.write(f"TIERING_LAKE={parent / 'other'}\n")
        new.ok(*printed_command(new.tiering("rebuild", "--no-start").err, "lake", "init"))
        Shell(new.directory, prepared=False).run("tiering rebuild --no-start")
        assert new.count("readings") == ROWS
        assert not any(new.directory.glob(".stack/s3/*"))


def _drill_without_the_lake(site, lake):
    [[total]] = site.ok("query", "SELECT sum(value) AS total FROM readings", "--json").json["rows"]
    away = lake.rename(lake.with_name("away"))
    probe = "all: {store: lake, query: SELECT sum(value) || ' in all' AS summary FROM readings}"
    with site.policy(with_probes([probe], "all, archival_data")):
        report = site.drill()
    assert site.tiering("backup", "lake").code == 1
    away.rename(lake)
    assert report["passed"], report
    assert f"{total} in all" in report["measured"][1]["text"]


def _restore_in_place(site, lake):
    shutil.rmtree(lake)
    restore = ("restore", "lake", "--to", "latest", "--into", "in-place")
    site.ok(*printed_command(site.tiering(*restore).err, "lake", "init"))
    site.ok(*restore)
    site.ok("reconcile", "--at", datetime.now(UTC))
    assert site.count("readings") == ROWS
