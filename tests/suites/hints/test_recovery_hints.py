"""The hints of backups and recoveries, followed as printed. The result is compared with the twin, or with its rows."""

import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest
from redis import Redis

from tests.suites.hints.following import TABLE, TwinTable, follow, printed_command, refusal_of
from tests.support.setups.access_client import one_redis
from tests.support.setups.archived import archived
from tests.support.setups.few_datasets import without_mongo
from tests.support.setups.installation import Installation
from tests.support.setups.redis_backup import contents, fill
from tests.support.setups.rented_postgres import RentedShop, rented_server
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.postgres.logical.backups import read_manifest
from tiering.model.backup import StoreName
from tiering.recovery.rebuild.dump import require_restorable

pytestmark = pytest.mark.slow

RESTORE_LAKE = ("restore", "--store", "lake", "--into", "in-place")
ALL_ROWS = "SELECT id, v, owner FROM t ORDER BY id"


def data_key(site):
    [key] = [key for key in site.lake_keys() if key.endswith(".parquet")]
    return key


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_damaged_lake_object_is_overwritten(create, command):
    site = create().tier()
    site.ok("backup", "lake", "--no-prove")
    site.sweep_at_once()
    site.s3().put_object(Bucket=site.setting("lake_bucket"), Key=data_key(site), Body=b"something else")
    if command == "restore":
        follow(site, refusal_of(site, *RESTORE_LAKE), "--overwrite")
    else:
        recover = ("recover", "--to", "latest", "--into", "lake=in-place")
        assert "add --approve NAME" in site.tiering(*recover, "--json").json["recovered"][0]["text"]
        site.ok(*recover, "--approve", "Ada")
    site.assert_returns()


def test_the_rows_of_a_lake_object_without_a_backup_come_back_from_the_superseded_copy(create):
    site = create()
    site.ok("backup", "lake", "--no-prove")
    site.tier().destroy_object(data_key(site))
    follow(site, refusal_of(site, *RESTORE_LAKE), "reconcile")
    site.assert_returns()


def test_the_keys_of_a_backup_replace_only_those_with_the_same_names(fresh_settings, tmp_path):
    with one_redis("--repl-diskless-sync-delay", "0") as server, Redis(port=server.port) as redis:
        settings = without_mongo(fresh_settings).model_copy(update={"redis_url": server.url})
        site = Installation.configured(settings, tmp_path)
        fill(redis, 20)
        expected = contents(redis)
        site.ok("backup", "redis", "--no-prove")
        redis.set("price:1", "changed")
        redis.set("price:new", "kept")
        restore = ("restore", "--store", "redis", "--into", "env:TIERING_REDIS_URL")
        [option] = re.findall(r"--[a-z]+", refusal_of(site, *restore).partition("Choose an empty destination")[2])
        site.ok(*restore, option)
        assert contents(redis) == expected | {b"price:new": (b"kept", False)}


@pytest.fixture
def own():
    """An installation with a PostgreSQL and an S3 of its own."""
    with archived() as installation:
        yield installation


def tier_and_back_up(own):
    """Archive a tiered table, and then damage it. Return the table, a time before the damage, and the twin's rows."""
    site = TwinTable(own.directory)
    site.sql('CREATE SCHEMA "Shop"; CREATE SCHEMA twin')
    site.both(TABLE.format(key="PRIMARY KEY (id)", partitions=""))
    site.set_policy()
    site.ok("install")
    with own.streaming():
        site.ok("backup", "postgresql", "--no-prove")
        site.move("t", "hot-to-warm")
        at = own.insert(1)
        site.own("UPDATE t SET v = -1")
        site.move("t", "warm-to-cold")  # the lake is now ahead of the recovery target
    return site, at.isoformat(), site.twin(ALL_ROWS)


@contextmanager
def running(site, words):
    """Run a command that does not end by itself, as in a second terminal."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TIERING_")}
    with subprocess.Popen([sys.executable, "-m", "tiering.cli", *words], cwd=site.directory, env=variables) as process:
        try:
            yield
        finally:
            process.terminate()


def test_an_existing_installation_is_recovered_and_not_rebuilt(own):
    site, at, expected = tier_and_back_up(own)
    hint = refusal_of(site, "rebuild", "--no-start")
    own.stack.kill("postgres")
    shutil.rmtree(own.data)
    follow(site, hint, "recover", TIME=at, STORE="postgresql", PLACE=own.data)
    assert site.query(ALL_ROWS) == expected
    site.assert_returns()


def test_a_recovery_onto_an_own_server_is_finished_also_with_a_synchronous_archiver(own):
    site, at, expected = tier_and_back_up(own)
    own.stack.kill("postgres")
    kit = Installation(own.directory / "kit")
    kit.directory.mkdir(mode=0o711)
    shutil.copy(own.directory / ".env", kit.directory)
    external = {"TIERING_HOT_PG_URL": "postgresql://me@127.0.0.1:1/mine"}
    words = [sys.executable, "-m", "tiering.cli", "rebuild", "--no-start"]
    hint = subprocess.run(words, cwd=kit.directory, env=os.environ | external, capture_output=True, text=True).stderr
    assert "Restore onto your own servers" in " ".join(hint.split())
    data = kit.directory / "data"
    held_back = follow(site, hint, "recover", TIME=at, STORE="postgresql", PLACE=data).err

    with own.started(data):
        site = TwinTable(kit.directory)
        site.set_policy()
        assert site.sweep_at_once().code != 0

        follow(site, held_back, "--finish")
        assert site.query(ALL_ROWS) == expected

        site.sql("ALTER SYSTEM SET synchronous_standby_names = 'tiering'")
        site.sql("SELECT pg_reload_conf()")
        wait_until(lambda: site.sql("SHOW synchronous_standby_names") == [("tiering",)])
        hint = refusal_of(site, "recover", "--finish")
        with running(site, printed_command(hint, "stream")):
            wait_until(lambda: site.sql("SELECT FROM pg_stat_replication WHERE sync_state = 'sync'"))
            follow(site, hint, "--finish")
            assert site.sweep_at_once().code == 0
            site.assert_returns()


def replace_cluster(own):
    """Archive the ids 1 and 2, and then start an empty cluster in the place of theirs."""
    with own.streaming():
        own.ok("backup", "postgresql", "--no-prove")
        own.insert(1, 2)
    own.stack.kill("postgres")
    shutil.rmtree(own.data)
    own.ok("stack", "start", "postgres")


def fill_new_cluster(own):
    own.sql("CREATE TABLE entries (id int PRIMARY KEY)")
    own.insert(1, 2, 3)


def test_a_new_server_becomes_the_primary_once_it_has_the_data(own):
    replace_cluster(own)
    hint = refusal_of(own, "stream", "postgresql")
    assert own.ids_at("latest") == {1, 2}
    fill_new_cluster(own)
    follow(own, hint, "--primary")
    with own.streaming():
        own.insert(4)
    assert own.ids_at("latest") == own.ids()


def test_one_of_two_clusters_is_named_or_confirmed(own):
    replace_cluster(own)
    fill_new_cluster(own)
    caveat = own.ok("backup", "postgresql", "--no-prove").err
    hint = refusal_of(own, "restore", "--store", "postgresql", "--into", own.directory / "unused")
    [cluster] = re.findall(r"After a data loss, choose (\d+)", " ".join(hint.split()))
    assert own.ids_at("latest", "--cluster", cluster) == {1, 2}

    assert printed_command(caveat, "--primary") == printed_command(hint, "--primary", "--source", "main")
    follow(own, hint, "--primary")
    with own.streaming():
        own.insert(4)
    assert own.ids_at("latest") == own.ids()


def test_a_dump_that_the_embedded_server_cannot_take_is_recovered_and_takes_over(fresh_settings, tmp_path):
    with rented_server() as server:
        shop = RentedShop.create(server, fresh_settings, tmp_path)
        orders = shop.tier()
        shop.back_up("--no-prove")
        catalogue = shop.catalogue()
        [backup] = catalogue.backups(StoreName.POSTGRESQL, "main")
        databases = read_manifest(catalogue, backup)
        with pytest.raises(errors.Unsupported) as refusal:
            require_restorable(databases, databases[0].major_version - 1)

        name = server.create_database()
        recover = printed_command(str(refusal.value), "recover", TIME="latest", URL=server.url(name))
        [recovered] = shop.ok(*recover, "--json").json["recovered"]
        shop.use(server, name)
        take_over = printed_command(recovered["text"], "take-over")
        shop.ok(*take_over, "--confirm", shop.ok(*take_over, "--json").json["phrase"])
        assert shop.orders() == orders
