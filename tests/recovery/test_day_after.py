"""A lost volume writes nothing to the vault, and the days after a recovery are ordinary ones."""

import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta

import pytest
from dotenv import set_key
from pydantic import SecretStr

from tests.recovery.sites import CLASSES, write_policy
from tests.support.setups.archived import ARCHIVERS, archived
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.api import check_archives
from tiering.backup.catalogue import open_catalogue
from tiering.backup.mongo.backups import MongoBackups
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.wal.watch import ArchiveWatch
from tiering.model.recovery import Incident, Pick, RecoveryPoint
from tiering.recovery.api import build_drill_kit
from tiering.recovery.drill import RecoveryDrill, run_stages
from tiering.settings import load_recovery_settings, load_settings

pytestmark = pytest.mark.slow

RUNBOOK = "docs/runbooks/restore.md"
DATABASES = ("postgresql", "mongodb")
PROTECTION = """
backup_strategy:
  postgresql: {full: every 6h, log: continuous, retention: 30d}
  mongodb: {full: every 6h, log: continuous, retention: 30d}
  redis: {full: every 1h, retention: 30d}
  lake: {full: every 1h, retention: 30d}
  configuration: {full: every 1h, retention: 30d}
disaster_recovery:
  probe: 10min
  tiers:
    1: {components: [postgresql_primary, mongodb], rto: 4h, rpo: 4h}
    2: {components: [redis, archival_data, batch_jobs], rto: 4h, rpo: 4h}
"""


@contextmanager
def open_site(dataset, *services):
    with archived(*services) as site:
        drop_spare_databases(site.stack, ("template0", "prefect", "trading_warm"))
        set_key(site.directory / ".env", "TIERING_BACKUP_DIR", str(site.directory / "backups"))
        write_policy(site, dataset, CLASSES + PROTECTION)
        site.ok("backups", "init")
        yield site


def vault_files(site):
    files = {str(path) for path in (site.directory / "backups").rglob("*") if path.is_file()}
    return {name for name in files if "/lease" not in name}


def catalogue_of(site):
    with site.entered():
        return open_catalogue()


def recover_mongo(site, to):
    words = ("recover", "--to", to, "--into", f"mongodb={site.setting('hot_mongo_url')}")
    planned = site.tiering(*words)
    phrase = re.search(r"`(overwrite .*)`", planned.err)
    assert phrase, planned.err
    site.ok(*words, "--approve", "test", "--confirm", phrase[1])


def lose_volume(site, store, server):
    """Replace a server by an empty one while its archiver runs. Return the archiver's error and the vault's files."""
    stop, may_reconnect = threading.Event(), threading.Event()
    may_reconnect.set()

    def report(message):
        # Until a new PostgreSQL has its database, another check refuses it, and the owner's check would go untested.
        if "WAL streaming was interrupted" in message:
            may_reconnect.wait()

    with site.entered():
        service = ARCHIVERS[store](report, full=False)

    def archive():
        while not stop.wait(0.1):
            with suppress(errors.AccessDenied):  # a new server answers before it has its user
                service.run(stop)

    with ThreadPoolExecutor(1) as pool, ExitStack() as until_end:
        until_end.callback(stop.set)
        until_end.callback(may_reconnect.set)
        running = pool.submit(archive)
        site.ok("heartbeat", "--seconds", 1)
        wait_until(service.is_ready, "the archiver runs")
        may_reconnect.clear()
        site.stack.kill(server)
        wait_until(lambda: not service.is_ready(), "the archiver has noticed")
        files = vault_files(site)
        shutil.rmtree(site.stack.directory / server)
        site.stack.restart(server)
        may_reconnect.set()
        wait_until(lambda: running.done() or vault_files(site) - files, "the archiver has found the new server")
    return str(running.exception()), files


@pytest.mark.parametrize("is_installed", [True, False], ids=["installed", "only backups"])
def test_an_empty_postgresql_at_the_owners_address_is_not_archived(is_installed):
    with open_site("market_bars") as site:
        if is_installed:
            site.ok("install")
        with site.streaming():
            site.ok("backup", "postgresql", "--no-prove")
            site.insert(1, 2)
        # Otherwise the next archiver merges these objects in the background, perhaps after they have been listed.
        ArchiveWatch(catalogue_of(site), SecretStr(site.setting("hot_pg_url")), "main", report=print).check()

        error, files = lose_volume(site, "postgresql", "postgres")

        assert vault_files(site) == files
        assert RUNBOOK in error
        if is_installed:
            assert "belongs to the database" in error
            site.sql("CREATE TABLE migrations AS SELECT 1")
            assert RUNBOOK in site.tiering("install").err
        assert RUNBOOK in site.tiering("backup", "postgresql", "--no-prove").err
        assert RUNBOOK in site.tiering("stream", "postgresql").err
        assert vault_files(site) == files
        recovered = site.recover("latest")
        assert recovered.code == 0, recovered.err
        assert site.ids() == {1, 2}


def test_an_empty_mongodb_at_the_owners_address_is_not_archived():
    with open_site("news", "mongo") as site:
        site.ok("install")
        site.ok("hold", "place", "news", "--reason", "a lawsuit")
        site.add_articles(datetime.now(UTC), 3)
        site.ok("backup", "mongodb", "--no-prove")

        error, files = lose_volume(site, "mongodb", "mongo")

        assert vault_files(site) == files
        assert RUNBOOK in error
        site.ok("heartbeat", "--seconds", 1)
        assert RUNBOOK in site.tiering("install").err
        site.add_articles(datetime.now(UTC), 5, first=100)
        assert RUNBOOK in site.tiering("backup", "mongodb", "--no-prove").err
        assert vault_files(site) == files

        site.stack.stop("postgres")
        recover_mongo(site, "latest")
        site.stack.restart("postgres")
        site.ok("reconcile")
        assert site.count("news") == 3
        site.ok("backup", "mongodb", "--no-prove")
        assert MongoBackups(catalogue_of(site)).timelines().current.parent


def live_a_day(site, number, snapshots=()):
    """Back up, write and move. Return a time after that, which is followed by heartbeats and `snapshots`."""
    now = datetime.now(UTC)
    with site.streaming(), site.streaming("mongodb"):
        site.ok("heartbeat", "--seconds", 1)
        for store in DATABASES:
            site.ok("backup", store, "--no-prove")
        site.add_articles(now - timedelta(days=400 - number), 2)
        site.add_articles(now, 1, first=number)
        site.move("news", "hot-to-warm", "warm-to-cold", at=now)
        target = site.insert(number)
        site.ok("heartbeat", "--seconds", 5)
        for store in snapshots:
            site.ok("backup", store, "--no-prove")
        with site.entered():
            assert check_archives(load_settings(), open_catalogue(), now, timedelta(minutes=2)) == []
        site.ok("heartbeat", "--seconds", 1)
    return target


def find_defects(site, incident, *times):
    """Run a drill that also restores these times."""
    with site.entered():
        kit = build_drill_kit(load_recovery_settings())
    with closing(RecoveryDrill(kit, 1, incident, seed=1, is_quick=True)) as drill:
        run_stages(drill)
        for pick, at in zip((Pick.OLDEST, Pick.RANDOM), times, strict=False):
            point = RecoveryPoint(pick, at)
            for store in DATABASES:
                drill.restore(point, f"{store}/main")
                drill.verify(point, f"{store}/main")
            drill.compare(point)
            drill.release(point)
        return drill.report().defects


def test_drills_backups_and_moves_work_after_one_recovery_and_after_two():
    with open_site("news", "mongo", "redis") as site:
        site.ok("install")
        first_target = live_a_day(site, 1, snapshots=("redis", "lake", "configuration"))

        assert site.recover(first_target).code == 0
        second_target = live_a_day(site, 2)

        [(forked_at, restarted_at)] = PostgresBackups(catalogue_of(site)).window().abandoned
        assert find_defects(site, Incident.COMPLETE_OUTAGE, forked_at, restarted_at) == ()

        recover_mongo(site, second_target)
        live_a_day(site, 3)

        site.ok("drill", "--tier", 1, "--seed", 1)
        site.ok("drill", "--tier", 2, "--seed", 1)
        assert find_defects(site, Incident.DATA_CORRUPTION) == ()
        site.ok("backups", "verify", "--prove")
        site.ok("backups", "retention", "--apply")
        assert site.ok("backups", "--json").json["gaps"] == []
        assert site.count("news") == 9
        assert site.ids() == {1, 2, 3}
