"""After 14 months of moves, merges, sweeps and retention, the oldest monthly backup restores every tier."""

import os
import re
import shutil
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta

import pytest

from tests.suites.runbooks.lost import new_directory
from tests.support.setups.archived import archived
from tests.support.setups.installation import Installation
from tests.support.setups.postgres_backup import drop_spare_databases
from tests.support.setups.short_backups import republish
from tests.support.wait import wait_until
from tiering.backup import api
from tiering.backup.clock import ClockRecords
from tiering.model.backup import BackupKind, BackupState, StoreName

pytestmark = pytest.mark.slow

POLICY = """
history: {hot_to_warm: 7d, warm_to_cold: 3mo, retention: 1000y}
sweep: {undo_window: 0h, grace: 0h}
datasets:
  visits: {class: history, time_column: ts, key: [id, ts], unit: 1mo, subject: person, schema: visits.sql}
  notes: {class: history, hot: mongodb, warm: mongodb, late: accept,
    time_column: ts, key: [ts, _id], unit: 1mo, subject: person,
          fields: {id: long, person: text}}
backup_strategy:
  postgresql:
    {full: monthly 1 02:00 UTC, log: continuous, retention: {full: 1mo, log: 7d, monthly: 14mo}}
  mongodb: {full: monthly 1 01:00 UTC, log: continuous, retention: {full: 1mo, log: 7d}}
  lake: {full: monthly 1 03:00 UTC, retention: 1mo}
"""
TABLE = "CREATE TABLE hot.visits (id int, ts timestamptz, person text, PRIMARY KEY (id, ts)) PARTITION BY RANGE (ts)"
DATASETS = ("visits", "notes")
ERASED = "leaves-4711"
PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
HOUR = timedelta(hours=1)


def month(number, day=1):
    return datetime(2024 + number // 12, number % 12 + 1, day, tzinfo=UTC)


class SimulatedSite:
    """An installation that is told the time. The plain table `twin` gets the rows of both datasets."""

    def __init__(self, site):
        self.site = site
        self.vault = site.directory / "vault"
        drop_spare_databases(site.stack)
        with (site.directory / ".env").open("a") as env:
            env.write(f"TIERING_BACKUP_DIR={self.vault}\n")
        (site.directory / "deployments" / "policies.yaml").write_text(POLICY)
        (site.directory / "deployments" / "visits.sql").write_text(TABLE)
        site.sql("CREATE TABLE twin (id serial, person text)")
        site.ok("backups", "init")
        site.ok("install", "--at", month(0))
        self.settings, self.catalogue = api.open_configured_catalogue()

    def insert(self, at, people=("stays",)):
        for number, person in self.site.sql("INSERT INTO twin (person) SELECT unnest(%s) RETURNING *", (list(people),)):
            self.site.sql("INSERT INTO hot.visits VALUES (%s, %s, %s)", (number, at, person))
            with self.site.mongo() as database:
                database.notes.insert_one({"id": number, "ts": at, "person": person})

    def move(self, now):
        for dataset in DATASETS:
            self.site.move(dataset, "hot-to-warm", "merge", "warm-to-cold", at=now)
        self.site.sql("UPDATE tiering.move SET planned_at = least(planned_at, %s)", (now,))
        self.site.sql("UPDATE tiering.trash SET trashed_at = least(trashed_at, %s)", (now,))

    def back_up(self, store, now):
        # A recovery target is by PostgreSQL's clock, and selects the lake's backup by its start. Its age is simulated.
        began_at = datetime.now(UTC) if store is StoreName.LAKE else now
        backup = api.take_backup(self.settings, self.catalogue, store, BackupKind.FULL, "main", began_at)
        if store is StoreName.LAKE:
            republish(self.catalogue, replace(backup, ended_at=now))
        self.catalogue.mark_state(backup, BackupState.PROVEN, now, {})  # spares 50 test restores

    def expire(self, now):
        """Give new objects the simulated time, as the bucket's clock would, and apply the retention."""
        for file in (*self.vault.glob("catalogue/**/*"), *self.vault.glob("log/**/*"), *self.vault.glob("chunks/**/*")):
            if file.exists() and file.stat().st_mtime > now.timestamp():
                os.utime(file, (now.timestamp(), now.timestamp()))
        for store in (PG, MONGO):  # the skipped days have no archive, which would look like a jump of the clock
            ClockRecords(self.catalogue.vault, store, "main").record_expiry(now)
        results = api.apply_retention(self.settings, self.catalogue, now, "test", apply=True)
        assert [result.plan.refused or result.skipped for result in results] == [""] * 3
        return {result.plan.store: result.plan for result in results}

    def back_up_all(self, day):
        self.back_up(MONGO, day + HOUR)
        self.insert(day)  # only the oplog has this document
        self.back_up(PG, day + 2 * HOUR)
        self.back_up(StoreName.LAKE, day + 3 * HOUR)
        return self.expire(day + 5 * HOUR)


def rows_of(site, dataset):
    return list(map(tuple, site.ok("query", f"SELECT id, person FROM {dataset} ORDER BY id", "--json").json["rows"]))


def test_the_oldest_monthly_backup_has_the_rows_of_its_day_less_an_erased_person(tmp_path):
    with archived("mongo") as site, site.entered():
        world = SimulatedSite(site)
        with site.streaming(), site.streaming("mongodb"):
            wait_until(lambda: world.catalogue.logs(MONGO, "main"), "the oplog is archived")
            world.back_up_all(month(-1, 15))
            world.insert(month(-9))
            for number in (-8, -2, 0):
                world.insert(month(number), ["stays", ERASED])
            world.move(month(0))
            world.back_up_all(month(0))
            twin = site.sql("SELECT * FROM twin WHERE person <> %s ORDER BY id", (ERASED,))
            tiers = set(site.sql("SELECT dataset, tier FROM tiering.unit"))
            assert tiers >= {(dataset, tier) for dataset in DATASETS for tier in ("warm", "cold")}
            named_keys = set(site.lake_keys())

            for number in range(14):
                if number % 5 == 0:
                    world.insert(month(-9))
                    world.move(month(number, 5))
                if number == 0:
                    passing_keys = set(site.lake_keys()) - named_keys
                    world.insert(month(-9))
                    world.move(month(number, 9))
                if number == 6:
                    assert named_keys <= set(site.lake_keys())
                    assert passing_keys - set(site.lake_keys())
                    certificate = site.ok("erase", "--user", ERASED, "--reason", "a request", "--json").json
                if number in (0, 13):
                    world.back_up_all(month(number, 15))
                plans = world.back_up_all(month(number + 1))
                if number in (2, 5, 13):
                    site.ok("sweep")  # Iceberg's snapshots have the real time, by which every window has ended

        kept = [verdict for verdict in reversed(plans[PG].backups) if verdict.is_kept]
        days = [verdict.entry.backup.began_at - 2 * HOUR for verdict in kept]
        assert days == [*map(month, range(14)), month(13, 15), month(14)]
        lifetime = date.fromisoformat(certificate["backups_until"]) - date.fromisoformat(certificate["closed_at"][:10])
        assert lifetime >= month(14) - month(0)
        assert "not every store" not in kept[0].reasons[0]
        [target] = re.findall(r"--to (\S+)", kept[0].reasons[0])
        after = datetime.fromisoformat(target) + timedelta(milliseconds=1)
        assert "has a gap" in site.tiering("recover", "--to", after, "--into", "postgresql=unused").err

        site.ok("backup", "configuration", "--no-prove")
        shutil.copytree(world.vault, tmp_path / "vault")
        kit = f"TIERING_BACKUP_DIR={tmp_path / 'vault'}\nTIERING_BACKUP_KEY={site.setting('backup_key')}\n"

        # Beside the surviving lake, the reconcile also takes back later cold rows, which have no other copy.
        mongo = f"mongodb={site.setting('hot_mongo_url')}"
        recovered = site.recover(target, "--into", mongo, "--into", "lake=in-place")
        assert recovered.code == 3, recovered.err
        reported = re.findall(r"(\S+) +1  these rows were written after the restored time", recovered.out)
        assert reported == [f"{dataset}/{month(number):%F}" for dataset in DATASETS for number in range(1, 7)]
        for dataset in DATASETS:
            assert [row for row in rows_of(site, dataset) if row <= twin[-1]] == twin

    with new_directory() as directory:
        rebuilt = Installation(directory / "new")
        rebuilt.directory.mkdir()
        (rebuilt.directory / ".env").write_text(kit)
        rebuilt.ok("rebuild", "--to", target, "--no-start")
        assert {dataset: rows_of(rebuilt, dataset) for dataset in DATASETS} == dict.fromkeys(DATASETS, twin)
