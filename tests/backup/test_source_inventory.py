"""A backup that is intact, but has less than its source, is not PROVEN. Concurrent writes do not fail one."""

import os
import tempfile
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

import psycopg2
import pytest
from pydantic import SecretStr
from redis import Redis

from tests.backup.lake.small_lake import SmallLake
from tests.support.directory_objects import DirectoryObjects
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.setups.installation import Installation, days_ago
from tests.support.setups.postgres_backup import SOURCE, drop_spare_databases, open_world
from tests.support.setups.redis_backup import EMPTY, catalogue
from tests.support.setups.short_backups import hidden_from_base_backups, republish
from tiering import errors
from tiering.backup import api
from tiering.backup.files.backups import ApplicationDataBackups
from tiering.backup.files.take import SnapshotSources, take_snapshot
from tiering.backup.lake.backups import LakeBackups
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.redis.backups import RedisBackups
from tiering.backup.redis.take import take_redis_backup
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import BackupKind, BackupState, StoreName

__all__ = ["catalogue"]

FACT = "source_inventory_v1"


def now():
    return datetime.now(UTC)


def assert_fails(backups, backup, cause):
    backups.verify(backup, now())
    with pytest.raises(errors.VerificationError, match=cause):
        backups.prove(backup, now())
    assert backups.catalogue.entry(backup.backup_id).state is BackupState.FAILED


@pytest.fixture(scope="module")
def world():
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o711)  # under root, PostgreSQL runs as the user nobody
        with open_world(Path(directory), DirectoryObjects(Path(directory, "bucket"))) as opened:
            drop_spare_databases(opened.stack)
            yield opened


@pytest.mark.slow
@pytest.mark.parametrize("kind", [BackupKind.FULL, BackupKind.INCREMENTAL])
def test_a_base_backup_without_a_tables_rows_fails(world, kind):
    if kind is BackupKind.INCREMENTAL:
        world.backup()
    with hidden_from_base_backups(world.execute, world.data):
        backup = world.backup(kind)
    assert backup.kind is kind
    assert_fails(world.backups, backup, r"public\.hidden has 0 of")


def test_verify_fails_a_base_backup_that_has_lost_a_part(world):
    backup = world.backup()
    world.catalogue.vault.discard([backup.objects[-1].name])
    with pytest.raises((errors.NotFound, errors.CorruptCopy)):
        world.backups.verify(backup, now())
    assert world.catalogue.entry(backup.backup_id).state is BackupState.FAILED


@pytest.mark.slow
def test_migrations_locks_and_closed_databases_do_not_fail_a_base_backup(world):
    for table in ("truncated", "dropped", "vacuumed", "swapped", "locked", '"名 %s"'):
        world.execute(f"CREATE TABLE {table} AS SELECT generate_series(1, 5000) n")
    world.execute("CREATE DATABASE closed ALLOW_CONNECTIONS false")
    statements = [
        "TRUNCATE truncated; DROP TABLE dropped; DELETE FROM vacuumed",
        "VACUUM vacuumed",
        "ALTER TABLE swapped RENAME TO former; CREATE TABLE swapped ()",
    ]

    def migrate(*_):
        while statements:
            world.execute(statements.pop(0))

    with closing(psycopg2.connect(world.url.get_secret_value())) as migration:
        migration.cursor().execute("LOCK locked")
        backup = take_postgres_backup(world.catalogue, world.url, SOURCE, BackupKind.FULL, now(), migrate)
    assert world.backups.prove(backup, now())["compared"] >= 4
    locked, closed = world.catalogue.entry(backup.backup_id).not_compared
    assert "public.locked" in locked
    assert "(closed)" in closed


@pytest.mark.slow
def test_a_dump_that_lacks_a_table_fails_even_if_its_manifest_agrees(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    policy = "backup_strategy:\n  postgresql: {method: logical, full: every 4h, retention: 7d}\n"
    (tmp_path / "deployments" / "policies.yaml").write_text(policy)
    site.ok("backup", "postgresql", "--no-prove")
    site.sql("CREATE TABLE public.orders AS SELECT 1; SELECT lo_create(0)")
    [listed] = site.ok("backup", "postgresql", "--no-prove", "--json").json["backups"]
    assert "large objects" in listed["not_compared"][0]
    assert "other databases" in listed["left_out"][0]
    with site.entered():
        _, catalogue = api.open_configured_catalogue()
        short, whole = catalogue.backups(StoreName.POSTGRESQL, "main")
        inventory = whole.facts[FACT] | {"backup_id": short.backup_id}
        republish(catalogue, replace(short, facts=short.facts | {FACT: inventory}))
    result = site.tiering("backups", "verify", short.backup_id, "--prove", "--json")
    assert result.code == 3
    assert "public.orders is missing" in result.json["backups"][0]["problem"]


@pytest.mark.slow
def test_a_base_backup_calls_no_function_that_shadows_a_built_in_one(world):
    world.execute("CREATE TABLE shadowed (); CREATE FUNCTION public.format(text, name, name) RETURNS text RETURN 'x'")
    backup = world.backup()
    world.execute("DROP FUNCTION public.format")
    assert world.backups.prove(backup, now())["compared"]


@pytest.fixture
def proxied_redis(tmp_path):
    """A client of a server with 500 keys, a proxy before the server, and the URL through that proxy."""
    (tmp_path / "empty.rdb").write_bytes(EMPTY)
    with scratch_redis([tmp_path / "empty.rdb"], []) as [secret]:
        url = secret.get_secret_value()
        with closing(FaultyProxy(url)) as proxy, Redis.from_url(url) as client:
            client.config_set("repl-diskless-sync-delay", 0)
            client.mset(dict.fromkeys(range(500), 1))
            yield client, proxy, SecretStr(url.replace(f":{urlsplit(url).port}/", f":{urlsplit(proxy.url).port}/"))


def test_a_snapshot_of_another_redis_fails(proxied_redis, catalogue, tmp_path):
    client, proxy, url = proxied_redis
    with scratch_redis([tmp_path / "empty.rdb"], []) as [other_url]:
        with Redis.from_url(other_url.get_secret_value()) as other:
            other.config_set("repl-diskless-sync-delay", 0, "requirepass", urlsplit(url.get_secret_value()).password)
        # Like a load balancer, which gives the replication connection to an empty server.
        proxy.before[b"# Commandstats"] = lambda: proxy.lead_to(other_url.get_secret_value())
        proxy.before[b"PSYNC"] = lambda: proxy.lead_to(f"redis://127.0.0.1:{client.get_connection_kwargs()['port']}")
        backup = take_redis_backup(catalogue, url, "main", now())
    assert_fails(RedisBackups(catalogue), backup, "master 0 has 0 of 500 keys")


@pytest.mark.parametrize(("script", "caveat_count"), [
    ("redis.call('flushall')", 1),
    ("for key = 0, 499 do redis.call('pexpire', key, 0) end", 0),
])  # fmt: skip
def test_a_cache_that_is_empty_only_at_its_snapshot_passes(proxied_redis, catalogue, script, caveat_count):
    client, proxy, url = proxied_redis
    proxy.before[b"PSYNC"] = lambda: client.eval(script, 0)
    backup = take_redis_backup(catalogue, url, "main", now(), lambda *_: client.mset(dict.fromkeys(range(500), 2)))
    assert RedisBackups(catalogue).prove(backup, now())["keys"] == 0
    assert len(catalogue.entry(backup.backup_id).not_compared) == caveat_count


@pytest.mark.slow
def test_a_lake_backup_without_an_object_of_the_ledger_fails(site):
    site.add_bars(days_ago(2200), 5)
    site.add_bars(days_ago(1), 1)
    site.move("market_bars", "hot-to-warm", "warm-to-cold")
    assert site.ok("backup", "lake", "--json").json["backups"][0]["state"] == "PROVEN"
    [key] = site.lake_keys()
    site.destroy_object(key)
    site.sql("DELETE FROM tiering.iceberg_tables", database="warm")
    assert f"{key} is missing" in site.tiering("backup", "lake", "--json").out


def test_a_lake_backup_from_an_incomplete_listing_of_versions_fails(tmp_path):
    class FirstPageOnly(DirectoryObjects):
        def versions(self, prefix=""):
            yield next(super().versions(prefix))

    lake = SmallLake(tmp_path)
    lake.bucket = FirstPageOnly(lake.bucket.root)
    assert_fails(LakeBackups(lake.catalogue), lake.take("a", "b"), "lake/b is missing")


@pytest.fixture
def files(tmp_path):
    (tmp_path / "data" / "m").mkdir(parents=True)
    for name in ("a", "m/report", "z"):
        (tmp_path / "data" / name).write_text("text")
    return tmp_path / "data"


def take_files(catalogue, trees, **actions):
    """Take a snapshot, and run each action while the file with its name is read."""

    def act(_, path):
        if action := actions.pop(path, None):
            action()

    return take_snapshot(catalogue, StoreName.APPLICATION_DATA, SnapshotSources(trees), now(), progress=act)


def test_a_snapshot_that_missed_a_directory_fails(catalogue, files, tmp_path):
    away = tmp_path / "away"
    backup = take_files(
        catalogue, {"": files}, a=lambda: (files / "m").rename(away), z=lambda: away.rename(files / "m")
    )
    assert_fails(ApplicationDataBackups(catalogue), backup, "m/report is missing")


def test_a_file_that_is_replaced_during_a_snapshot_is_named(catalogue, files):
    report = files / "m" / "report"
    backup = take_files(catalogue, {"": files}, a=report.unlink, z=lambda: report.write_text("other"))
    ApplicationDataBackups(catalogue).prove(backup, now())
    [caveat] = catalogue.entry(backup.backup_id).caveats
    assert "(m/report)" in caveat


def test_links_that_lead_outside_and_pipes_are_named(catalogue, files, tmp_path):
    (files / os.fsdecode(b"uploads\xff")).symlink_to(tmp_path)
    (files / "inside").symlink_to("a")
    os.mkfifo(files / "pipe")
    left_out = take_files(catalogue, {"": files}).facts.get("left_out")
    assert left_out == [r"the targets of symbolic links (uploads\udcff)", "1 device, socket or pipe"]


def test_a_damaged_inventory_is_named_and_fails_no_backup(catalogue, files):
    backup = take_files(catalogue, {"": files})
    catalogue.vault.discard([stat.key for stat in catalogue.vault.list_objects(f"{backup.prefix}source-")])
    ApplicationDataBackups(catalogue).prove(backup, now())
    assert catalogue.entry(backup.backup_id).not_compared == ("the whole source, whose inventory is damaged",)


def test_a_backup_without_an_inventory_is_proven_with_a_caveat(fresh_settings, files, tmp_path):
    site = Installation.configured(fresh_settings.model_copy(update={"app_data_dir": files}), tmp_path)
    with site.entered():
        _, catalogue = api.open_configured_catalogue()
        backup = take_files(catalogue, {"": files})
        backup.facts.pop(FACT, None)
        republish(catalogue, backup)
    assert "not compared" in site.ok("backups", "verify", "--prove").out
    [listed] = site.ok("backups", "--json").json["backups"]
    assert listed["state"] == "PROVEN"
    assert listed["not_compared"] == ["the whole source, of which this backup has no inventory"]


def test_a_policy_file_in_a_config_map_is_backed_up(fresh_settings, tmp_path):
    site = Installation.configured(fresh_settings, tmp_path)
    mount = tmp_path / "deployments"
    (mount / "..1").mkdir()
    (mount / "..data").symlink_to("..1")
    (mount / "policies.yaml").rename(mount / "..1" / "policies.yaml")
    (mount / "policies.yaml").symlink_to("..data/policies.yaml")
    site.ok("backup", "configuration")
    site.ok("restore", "--store", "configuration", "--into", "there")
    assert (tmp_path / "there" / "policies.yaml").read_text() == (mount / "policies.yaml").read_text()
