"""What the scheduled backups download, counted by a proxy before the vault, and the estimate of it."""

from __future__ import annotations

import hashlib
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta

import pytest
import redis
import yaml
from dotenv import set_key, unset_key

from flows.backup import backup as backup_flow
from flows.scrub import scrub
from tests.backup.lake.small_lake import put_random
from tests.support import damage
from tests.support.logins import make_logins_cheap
from tests.support.servers.faulty_proxy import CountingProxy
from tests.support.setups.access_client import one_redis
from tests.support.setups.installation import SHIPPED
from tests.support.setups.postgres_backup import drop_spare_databases
from tiering.backup import api
from tiering.backup.catalogue import open_catalogue
from tiering.context import load_policies
from tiering.embedded import Stack
from tiering.model.backup import BackupKind, BackupState, StoreName, ZonedCron
from tiering.policy.deployments import derive_deployments
from tiering.policy.occurrences import daily_times
from tiering.stores.mongo.server.connection import with_database
from tiering.stores.objects.opening import open_unguarded_bucket

pytestmark = pytest.mark.slow

STRATEGY = yaml.safe_dump({"backup_strategy": yaml.safe_load(SHIPPED.read_text())["backup_strategy"]})
PRICES = "prices: {gib_month: {STANDARD: 0.023}, download_gib: {backups: 0.09, lake: 0.09}}\n"
LOGICAL = "backup_strategy: {postgresql: {method: logical, full: daily 02:00 UTC, retention: 30d}}\n"
MEGABYTE = 1_000_000
CASES = [
    pytest.param(StoreName.POSTGRESQL, BackupKind.FULL, STRATEGY, id="postgresql"),
    pytest.param(StoreName.POSTGRESQL, BackupKind.FULL, LOGICAL, id="logical"),
    pytest.param(StoreName.MONGODB, BackupKind.FULL, STRATEGY, id="mongodb"),
    pytest.param(StoreName.REDIS, BackupKind.FULL, STRATEGY, id="redis"),
    pytest.param(StoreName.REDIS, BackupKind.AOF, STRATEGY, id="aof"),
    pytest.param(StoreName.LAKE, BackupKind.FULL, STRATEGY, id="lake"),
    pytest.param(StoreName.APPLICATION_DATA, BackupKind.FULL, STRATEGY, id="files"),
    pytest.param(StoreName.CONFIGURATION, BackupKind.FULL, STRATEGY, id="configuration"),
]


def noise(name, size):
    return hashlib.shake_128(name.encode()).digest(size)


class CountedSite:
    """An installation that reaches the vault and the lake through a proxy each."""

    def __init__(self, settings, directory, cleanup):
        self.directory = directory
        self.vault = cleanup.enter_context(closing(CountingProxy(settings.s3_url)))
        self.lake = cleanup.enter_context(closing(CountingProxy(settings.s3_url)))
        self.settings = settings.model_copy(update={"app_data_dir": directory / "files"})
        self.site = damage.install(self.settings, directory, STRATEGY)
        self.set("S3_URL", self.lake.url)
        self.set("BACKUP_S3_URL", self.vault.url)
        self.set("BACKUP_S3_ACCESS_KEY", settings.s3_access_key.get_secret_value())
        self.set("BACKUP_S3_SECRET_KEY", settings.s3_secret_key.get_secret_value())
        self._fill()

    def set(self, name, value):
        set_key(self.directory / ".env", f"TIERING_{name}", value)

    def _fill(self):
        """Give each store some megabytes that do not compress."""
        self.site.sql("CREATE TABLE blobs AS SELECT sha512(n::text::bytea) FROM generate_series(1, 150000) n")
        with self.site.mongo() as database:
            database["blobs"].insert_many({"data": noise(f"document{n}", 10_000)} for n in range(500))
        with redis.Redis.from_url(self.settings.redis_url.get_secret_value()) as client:
            client.mset({f"blob{n}": noise(f"key{n}", 10_000) for n in range(400)})
        (self.directory / "files").mkdir()
        for number in range(4):
            (self.directory / "files" / f"chart{number}").write_bytes(noise(f"file{number}", MEGABYTE))
        for number in range(10):
            self.add_object(f"chart{number}", MEGABYTE)

    def add_object(self, key, size):
        put_random(open_unguarded_bucket(self.settings, self.settings.files_bucket), key, size)

    def run(self, flow, **parameters):
        """Run a flow, and return its state and the bytes that it has downloaded from the vault and from the lake."""
        self.vault.downloaded_bytes = 0
        self.lake.downloaded_bytes = 0
        with self.site.entered():
            state = flow(**parameters, return_state=True)
        return state, self.vault.downloaded_bytes, self.lake.downloaded_bytes

    def forget_backups(self):
        client = self.site.s3()
        bucket = self.settings.backup_bucket
        for prefix in ("catalogue/", "backups/", "chunks/"):
            for page in client.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=prefix):
                for item in page.get("Contents", ()):
                    client.delete_object(Bucket=bucket, Key=item["Key"])

    def damage_before_check(self, store):
        """Flip a bit in the backup's largest object, once the backup is being published."""

        def flip_bit():
            client = self.site.s3()
            bucket = self.settings.backup_bucket
            objects = []
            for prefix in (f"backups/{store}/", f"chunks/{store}/"):
                objects += client.list_objects_v2(Bucket=bucket, Prefix=prefix).get("Contents", [])
            key = max(objects, key=lambda item: item["Size"])["Key"]
            body = bytearray(client.get_object(Bucket=bucket, Key=key)["Body"].read())
            body[len(body) // 2] ^= 1
            client.put_object(Bucket=bucket, Key=key, Body=bytes(body))

        self.vault.before[b"/UPLOADED "] = flip_bit


@pytest.fixture(scope="module")
def counted_site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("downloads")
    with ExitStack() as cleanup:
        stack = cleanup.enter_context(Stack(directory / "stack", services={"postgres", "s3", "mongo"}))
        make_logins_cheap(stack)
        drop_spare_databases(stack, ("prefect",))
        cache = cleanup.enter_context(one_redis("--appendonly", "yes"))
        settings = stack.settings().model_copy(update={"redis_url": cache.url})
        yield CountedSite(settings, directory, cleanup)


@pytest.fixture
def counted(counted_site, prefect):
    counted_site.forget_backups()
    damage.set_policy(counted_site.site, STRATEGY + PRICES)
    return counted_site


@pytest.mark.parametrize(("store", "kind", "policy"), CASES)
def test_a_backup_with_its_test_restore_is_downloaded_once(counted, store, kind, policy):
    damage.set_policy(counted.site, policy)

    state, vault_bytes, lake_bytes = counted.run(backup_flow, store=store, kind=kind)

    [entry] = state.result().proven
    stored_bytes = entry.backup.stored_bytes
    print(f"{entry.backup.backup_id} of {store}: {stored_bytes:,} stored, {vault_bytes:,} + {lake_bytes:,} downloaded")
    assert entry.state is BackupState.PROVEN
    assert vault_bytes >= stored_bytes
    # The configuration is as small as the headers and listings of a run.
    assert vault_bytes <= (stored_bytes + 50_000 if store is StoreName.CONFIGURATION else 1.1 * stored_bytes)
    assert lake_bytes <= 1.1 * entry.backup.size_bytes


@pytest.mark.parametrize(("store", "kind", "policy"), CASES)
def test_a_damaged_object_fails_the_backup_and_the_next_is_intact(counted, store, kind, policy):
    damage.set_policy(counted.site, policy)
    counted.damage_before_check(store)

    state, _, _ = counted.run(backup_flow, store=store, kind=kind)

    assert state.is_failed()
    [entry] = open_catalogue(counted.settings).entries(store)
    assert entry.state is BackupState.FAILED
    assert "failed authentication" in entry.problem
    if entry.backup.chunks:
        state, _, _ = counted.run(backup_flow, store=store, kind=kind)
        assert state.is_completed(), state.message


@pytest.mark.parametrize(("store", "kind", "policy"), [*CASES[:3], CASES[5]])
def test_a_drills_restore_downloads_a_backup_once(counted, store, kind, policy):
    damage.set_policy(counted.site, policy)
    state, _, _ = counted.run(backup_flow, store=store, kind=kind, proof=False)

    with counted.site.entered():
        _, catalogue = api.open_configured_catalogue()
        backup = catalogue.entry(state.result().backup_ids[0]).backup
        backups = api.backups_with(catalogue, backup)
        at = backups.window().ends
        counted.vault.downloaded_bytes = 0
        with backups.restore_to_scratch(at):
            vault_bytes = counted.vault.downloaded_bytes

    print(f"drill of {backup.backup_id} of {store}: {backup.stored_bytes:,} stored, {vault_bytes:,} downloaded")
    assert 0.9 * backup.stored_bytes < vault_bytes <= 1.1 * backup.stored_bytes


@pytest.mark.parametrize(("is_damaged", "expected"), [(False, BackupState.VERIFIED), (True, BackupState.FAILED)])
def test_a_backup_is_read_back_if_its_test_restore_cannot_run(counted, is_damaged, expected):
    damage.set_policy(counted.site, LOGICAL)
    if is_damaged:
        counted.damage_before_check(StoreName.POSTGRESQL)
    counted.set("SCRATCH_PG_URL", with_database(counted.settings.hot_pg_url, "missing").get_secret_value())
    try:
        state, _, _ = counted.run(backup_flow, store=StoreName.POSTGRESQL)
    finally:
        unset_key(counted.directory / ".env", "TIERING_SCRATCH_PG_URL")

    assert state.is_failed()
    assert [entry.state for entry in open_catalogue(counted.settings).entries()] == [expected]


def test_unchanged_files_are_not_read_again_without_a_test_restore(counted):
    state, _, _ = counted.run(backup_flow, store=StoreName.APPLICATION_DATA)
    [entry] = state.result().proven
    counted.set("BACKUP_REREAD_PERCENT", "0")
    try:
        state, vault_bytes, _ = counted.run(backup_flow, store=StoreName.APPLICATION_DATA, proof=False)
    finally:
        unset_key(counted.directory / ".env", "TIERING_BACKUP_REREAD_PERCENT")

    assert state.is_completed(), state.message
    assert vault_bytes < entry.backup.stored_bytes / 20


def list_runs_of_a_day(file):
    """Return the time of day, the flow and the parameters of each run of the backups and the scrub."""
    flows = {"backup.backup": backup_flow, "scrub.scrub": scrub}
    runs = []
    for deployment in derive_deployments(file.read_text(), str(file), load_policies(file)):
        for schedule in deployment.schedules if deployment.function in flows else ():
            for start in daily_times(ZonedCron(schedule.cron)):
                runs.append((timedelta(hours=start.hour, minutes=start.minute), flows[deployment.function], deployment))
    return sorted(runs, key=lambda run: run[0])


def test_the_estimate_for_a_day_of_the_shipped_schedules_is_within_a_quarter(counted):
    for store in StoreName:
        counted.run(backup_flow, store=store)
    midnight = datetime.now(UTC)
    counts = {}
    for offset, flow, deployment in list_runs_of_a_day(counted.directory / "deployments" / "policies.yaml"):
        parameters = dict(deployment.parameters)
        weight = 1
        if parameters.get("if_changed"):
            # These 144 runs are alike, and stand for two thirds of the test's time.
            if offset % timedelta(hours=4) >= timedelta(minutes=10):
                continue
            weight = 24
        if parameters.get("store") == StoreName.LAKE:
            counted.add_object(f"hourly{offset}", 200_000)
        if "at" in parameters:
            parameters["at"] = midnight + offset
        state, vault_bytes, lake_bytes = counted.run(flow, **parameters)
        assert state.is_completed(), state.message
        counts[deployment.full_name] = counts.get(deployment.full_name, 0) + weight * (vault_bytes + lake_bytes)

    downloads = counted.site.ok("plan", "--json").json["running_cost"]["downloads"]

    # No archiver or monitor runs here.
    estimates = {item["purpose"]: item["size_bytes"] // 30 for item in downloads if "monitor" not in item["purpose"]}
    print(f"counted {sum(counts.values()):,}: {counts}\nestimated {sum(estimates.values()):,}: {estimates}")
    assert len(counts) == 10
    assert sum(estimates.values()) == pytest.approx(sum(counts.values()), rel=0.25)
