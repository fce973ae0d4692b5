"""Recoveries with the services of infra/compose.yaml as plain processes. `make compose` repeats them in containers."""

import os
import re
import shutil
import sys
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from dotenv import dotenv_values

from tests.infra.compose import CHECKOUT, new_compose
from tests.infra.compose_site import ComposeInstallation
from tests.support.setups.few_datasets import shipped_policy_with
from tests.support.wait import run_program, wait_until
from tiering.backup.api import backups_of
from tiering.backup.catalogue import open_catalogue
from tiering.model.backup import StoreName
from tiering.settings import RecoverySettings

pytestmark = pytest.mark.slow

POLICY = shipped_policy_with("market_bars", "news")
OWN_SETTINGS = {
    "SERVICES": "'postgresql-log mongodb-log heartbeat'",
    "TIERING_NOTIFY_URLS": "'json://127.0.0.1:9/a?b=$c&d=#e json://127.0.0.1:9/量'",
    "TIERING_REDIS_MAXMEMORY": "48mb",
}


class RecoverableInstallation(ComposeInstallation):
    """`expected` counts what each dataset must have. Each batch has its own power of two."""

    def __init__(self, compose, checkout, vault):
        super().__init__(compose)
        self.checkout = checkout
        self.vault = vault
        self.expected = 0
        self._batch = 1

    def up(self):
        """As `compose up`, without Prefect and the worker."""
        self.compose.services["services"]["depends_on"] = {}
        self.compose.up("finish-recovery")
        self.ok("install")
        self.compose.up("services")

    def write(self, days=0):
        at = datetime.now(UTC) - timedelta(days=days)
        self.add_bars(at, self._batch, first=self._batch)
        self.add_articles(at, self._batch, first=self._batch)
        self.expected += self._batch
        self._batch *= 2

    def catalogue(self):
        return open_catalogue(RecoverySettings(backup_dir=self.vault, backup_key=self.setting("backup_key")))

    def wait_archived(self):
        now = datetime.now(UTC)
        catalogue = self.catalogue()
        for store in (StoreName.POSTGRESQL, StoreName.MONGODB):
            wait_until(lambda store=store: catalogue.backups(store, "main"), f"a backup of {store}")
            wait_until(lambda store=store: backups_of(catalogue, store, "main").window().ends > now, f"{store}'s log")
        return now

    def recover(self, *words):
        """As `compose run recover`, which starts what that service depends on."""
        service = self.compose.services["recover"]
        self.compose.up(*service["depends_on"])
        data_dir = self.compose.services["postgres"]["environment"]["PGDATA"]
        return self.compose.tiering("recover", service["entrypoint"][-1], "--data-dir", data_dir, *words)

    def assert_whole(self):
        for dataset in ("market_bars", "news"):
            assert self.ok("query", f"SELECT count(*) FROM {dataset}")["rows"] == [[self.expected]], dataset
        self.ok("fsck", "--deep")
        self.wait_archived()
        assert self.ok("backups")["gaps"] == []


def check_out(directory):
    shutil.copytree(CHECKOUT / "infra", directory / "infra")
    shutil.copy(CHECKOUT / "prefect.yaml", directory)
    (directory / "deployments").mkdir()
    shutil.copy(CHECKOUT / "deployments/policies.yaml", directory / "deployments")


@pytest.fixture(scope="module")
def site():
    with tempfile.TemporaryDirectory(prefix="tr-") as name:
        checkout = Path(name, "checkout")
        vault = Path(name, "vault")
        vault.mkdir()
        check_out(checkout)
        (checkout / "deployments/policies.yaml").write_text(POLICY)
        with new_compose([checkout / "infra/compose.yaml"], OWN_SETTINGS | {"TIERING_BACKUP_DIR": vault}) as compose:
            site = RecoverableInstallation(compose, checkout, vault)
            site.start_stores()
            site.ok("backups", "init")
            site.up()
            site.write()
            site.write(days=1000)
            for dataset in ("market_bars", "news"):
                site.move(dataset, "hot-to-warm", "warm-to-cold", at=datetime.now(UTC).isoformat())
            site.s3().put_object(Bucket="tiering-files", Key="charts/a.png", Body=b"chart")
            for store in ("lake", "configuration"):
                site.ok("backup", store, "--no-prove")
            site.wait_archived()
            yield site


def test_a_pitr_uses_the_backups_of_its_plan_and_the_current_password(site):
    site.sql("ALTER ROLE tiering PASSWORD 'earlier'")
    good = site.wait_archived()
    login = f"ALTER ROLE tiering PASSWORD '{site.compose.env['POSTGRES_PASSWORD']}'"
    assert not site.compose.exec("postgres", "psql", "-U", "tiering", "trading", "-c", login).returncode
    site.sql("DELETE FROM hot.market_bars")
    with site.mongo() as database:
        database.news.delete_many({})
    for store in ("postgresql", "mongodb"):
        site.ok("backup", store, "--no-prove")
    site.wait_archived()

    planned = site.recover("--to", good.isoformat())
    assert planned.returncode == 1
    words = [
        "--to",
        good.isoformat(),
        "--approve",
        "Ada",
        "--confirm",
        re.search("`(overwrite .*)`", planned.stderr)[1],
    ]
    assert "Run `compose down` first" in site.recover(*words).stderr
    site.compose.down()
    assert "was not approved" in site.recover(*words[:2]).stderr
    recovered = site.recover(*words)
    assert recovered.returncode == 0, recovered.stderr + recovered.stdout
    site.up()

    site.assert_whole()
    for store in ("postgresql", "mongodb"):
        assert re.search(rf"\| {store}/main \| (\S+)", planned.stderr)[1] in recovered.stdout
        assert f"Backed up {store}/main" in site.compose.log("finish-recovery").read_text()


def test_a_lost_host_returns_from_the_kit_although_its_recovery_is_interrupted(site):
    compose = site.compose
    site.write()
    site.wait_archived()
    before = compose.env
    compose.down()
    for directory in (compose.directory / "v", site.checkout):
        shutil.rmtree(directory)
    compose.env_file.unlink()

    check_out(site.checkout)
    kit = {"TIERING_BACKUP_DIR": str(site.vault), "TIERING_BACKUP_KEY": before["TIERING_BACKUP_KEY"]}
    command = [sys.executable, "infra/make_env.py", "--from-backup", "--file", compose.env_file]
    wrong_key = run_program(command, site.checkout, kit | {"TIERING_BACKUP_KEY": "A" * 43 + "="})
    assert "nothing was written" in wrong_key.stderr
    made = run_program(command, site.checkout, kit | {"PATH": os.defpath})
    assert made.returncode == 0, made.stderr
    assert dotenv_values(compose.env_file) == before | kit
    assert (site.checkout / "deployments/policies.yaml").read_text() == POLICY
    compose.load([site.checkout / "infra/compose.yaml"])

    part = site.vault / site.catalogue().backups(StoreName.MONGODB, "main")[-1].objects[1].name
    hidden = part.rename(site.vault.parent / "hidden")
    assert "To continue, run" in site.recover("--to", "latest").stderr
    assert "recovery has not restored mongodb/main" in compose.tiering("recover", "recover-compose", "--finish").stderr
    hidden.rename(part)
    repeated = site.recover("--to", "latest")
    assert repeated.returncode == 0, repeated.stderr + repeated.stdout
    site.up()

    site.assert_whole()
    assert site.s3().get_object(Bucket="tiering-files", Key="charts/a.png")["Body"].read() == b"chart"


def test_a_lost_mongodb_volume_is_recovered_alone(site):
    site.write()
    site.wait_archived()
    site.compose.down()
    shutil.rmtree(site.compose.directory / "v/mongo")
    site.start_stores()
    assert "Recover MongoDB too" in site.tiering("recover", "--finish").stderr
    site.sql("CREATE TABLE written_later AS SELECT 1")
    site.compose.down()

    recovered = site.recover("--to", "latest", "--store", "mongodb")
    assert recovered.returncode == 0, recovered.stderr + recovered.stdout
    site.up()

    site.assert_whole()
    assert site.sql("TABLE written_later") == [(1,)]
