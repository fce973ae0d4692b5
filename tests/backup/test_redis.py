"""Redis snapshots taken over the network restore on other servers, and corrupt ones are refused."""

from __future__ import annotations

import random
import tempfile
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr
from redis import Redis, RedisCluster

from tests.support.setups.redis_backup import KEYS, SEED, catalogue, cluster, contents, fill, single
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.redis import restore as restore_redis
from tiering.backup.redis import take as backup_redis
from tiering.backup.redis.backups import RedisBackups
from tiering.backup.stores.redis.keys import count_keys
from tiering.embedded import Stack
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import Backup, BackupState, StoreName
from tiering.stores.redis.slots import read_topology

__all__ = ["catalogue", "cluster", "single"]


def backup_of(catalogue: Catalogue, stack: Stack) -> Backup:
    return backup_redis.take_redis_backup(catalogue, SecretStr(stack.redis.url), "main", datetime.now(UTC))


def test_cluster_is_restored_on_other_nodes_and_proven(cluster: Stack, catalogue: Catalogue) -> None:
    backup = backup_of(catalogue, cluster)
    assert RedisBackups(catalogue).verify(backup, datetime.now(UTC))["bytes"] == backup.size_bytes
    assert RedisBackups(catalogue).prove(backup, datetime.now(UTC))["keys"] == KEYS
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN
    expected = contents(RedisCluster.from_url(cluster.redis.url))
    with restore_redis.open_loaded_backup(catalogue, backup, scratch_redis) as copy:
        there = RedisCluster.from_url(copy.urls[0].get_secret_value())
        assert contents(there) == expected
        assert there.cluster_info(target_nodes=there.PRIMARIES)  # every master answers
        ids = {part.node_id for part in backup_redis.master_parts(backup)}
        assert ids.isdisjoint(master.node_id for master in read_topology(copy.urls[0]).masters)


@pytest.mark.slow
def test_cluster_is_restored_into_a_running_one_with_another_topology(cluster: Stack, catalogue: Catalogue) -> None:
    backup = backup_of(catalogue, cluster)
    expected = contents(RedisCluster.from_url(cluster.redis.url))
    with tempfile.TemporaryDirectory() as directory, Stack(Path(directory), services={"redis"}) as other:
        into = SecretStr(other.redis.url)
        assert restore_redis.restore_keys(catalogue, backup, into, scratch_redis) == KEYS
        assert contents(RedisCluster.from_url(other.redis.url)) == expected
        with pytest.raises(errors.HeldError, match=f"the destination has {KEYS:,} keys"):
            restore_redis.restore_keys(catalogue, backup, into, scratch_redis)
        assert restore_redis.restore_keys(catalogue, backup, into, scratch_redis, is_approved=True) == KEYS


@pytest.mark.slow
def test_standalone_server_is_restored(catalogue: Catalogue, tmp_path: Path) -> None:
    empty = tmp_path / "empty.rdb"
    empty.write_bytes(b"REDIS0009\xff" + bytes(8))  # a zero checksum disables the check
    with scratch_redis([empty], []) as [url], scratch_redis([empty], []) as [other]:
        backup = backup_redis.take_redis_backup(catalogue, url, "single", datetime.now(UTC))
        assert RedisBackups(catalogue).prove(backup, datetime.now(UTC))["keys"] == 0
        fill(Redis.from_url(url.get_secret_value()), 100)
        backup = backup_redis.take_redis_backup(catalogue, url, "single", datetime.now(UTC))
        assert restore_redis.restore_keys(catalogue, backup, other, scratch_redis) == 100
        assert len(contents(Redis.from_url(other.get_secret_value()))) == 100


@pytest.mark.slow
@pytest.mark.parametrize(("is_recorded", "destination"), [(True, 0), (True, 3), (False, 3)])
def test_the_logical_database_of_the_url_is_restored(catalogue, tmp_path, caplog, is_recorded, destination):
    empty = tmp_path / "empty.rdb"
    empty.write_bytes(b"REDIS0009\xff" + bytes(8))
    with scratch_redis([empty], []) as [source], scratch_redis([empty], []) as [target]:
        ours = f"{source.get_secret_value()[:-1]}3"
        into = f"{target.get_secret_value()[:-1]}{destination}"
        Redis.from_url(source.get_secret_value()).set("of another application", 1)
        Redis.from_url(ours).set("session", 2)
        backup = backup_redis.take_redis_backup(catalogue, SecretStr(ours), "single", datetime.now(UTC))
        if not is_recorded:
            del backup.facts["database"]
        restore_redis.restore_keys(catalogue, backup, SecretStr(into), scratch_redis)
        assert Redis.from_url(into).keys() == [b"session"]
        assert "also has keys in [0]" in caplog.text


def test_migrating_slots_are_refused(cluster: Stack, catalogue: Catalogue) -> None:
    first, second = (cluster.redis.connect(node) for node in ("redis-1", "redis-2"))
    ids = [str(node.execute_command("CLUSTER MYID")) for node in (first, second)]
    second.execute_command("CLUSTER SETSLOT", 7, "IMPORTING", ids[0])
    first.execute_command("CLUSTER SETSLOT", 7, "MIGRATING", ids[1])
    try:
        with pytest.raises(errors.CommitConflict, match=r"migrating between masters: \[7"):
            backup_of(catalogue, cluster)
        assert catalogue.entries() == []
    finally:
        for node in (first, second):
            node.execute_command("CLUSTER SETSLOT", 7, "STABLE")
    backup_of(catalogue, cluster)


def test_change_of_masters_during_the_backup_is_refused(cluster: Stack, catalogue: Catalogue) -> None:
    def bump(_: int, master: str) -> None:
        cluster.redis.connect("redis-1").execute_command("CLUSTER BUMPEPOCH")

    with pytest.raises(errors.CommitConflict, match="changed during the backup"):
        backup_redis.take_redis_backup(catalogue, SecretStr(cluster.redis.url), "main", datetime.now(UTC), bump)
    assert catalogue.entries() == []


def test_wrong_slot_map_fails_the_test_restore(cluster: Stack, catalogue: Catalogue) -> None:
    backup = backup_of(catalogue, cluster)
    masters = [dict(one) for one in backup.facts["masters"]]  # type: ignore[attr-defined]
    masters[0]["slots"], masters[1]["slots"] = masters[1]["slots"], masters[0]["slots"]
    swapped = replace(backup, backup_id=f"{backup.backup_id}x", facts={**backup.facts, "masters": masters})
    catalogue.publish(swapped)
    with pytest.raises(errors.TieringError):
        RedisBackups(catalogue).prove(swapped, datetime.now(UTC))
    assert catalogue.entry(swapped.backup_id).state is BackupState.FAILED
    short = replace(backup, facts={**backup.facts, "masters": masters[1:]})
    with pytest.raises(errors.VerificationError, match="of 16384 slots"):
        RedisBackups(catalogue).verify(short, datetime.now(UTC))


def test_a_flipped_byte_is_found_before_a_server_starts(cluster: Stack, catalogue: Catalogue, tmp_path: Path) -> None:
    backup = backup_of(catalogue, cluster)
    path = tmp_path / "bucket" / backup.objects[1].name
    body = bytearray(path.read_bytes())
    body[random.Random(SEED).randrange(len(body))] ^= 1
    path.chmod(0o600)
    path.write_bytes(body)
    for check in (
        lambda: RedisBackups(catalogue).verify(backup, datetime.now(UTC)),
        lambda: RedisBackups(catalogue, scratch_servers=never).prove(backup, datetime.now(UTC)),
    ):
        with pytest.raises((errors.CorruptCopy, errors.KeyMissing)):
            check()


def never(*_: object) -> Any:
    raise AssertionError("a server was to be started")


@pytest.mark.slow
def test_a_server_that_dies_while_it_sends_leaves_no_backup(catalogue: Catalogue) -> None:
    with tempfile.TemporaryDirectory() as directory, Stack(Path(directory), services={"redis"}) as stack:
        client = RedisCluster.from_url(stack.redis.url)
        for number in range(300):
            client.set(f"k{number}", random.Random(number).randbytes(20_000))

        def kill(*_: object) -> None:
            stack.kill("redis")

        with pytest.raises(errors.StoreUnavailable):
            backup_redis.take_redis_backup(catalogue, SecretStr(stack.redis.url), "main", datetime.now(UTC), kill)
        assert catalogue.entries(StoreName.REDIS) == []
        wait_until(lambda: not catalogue.entries())


def test_wrong_password_is_reported_but_not_shown(cluster: Stack) -> None:
    url = cluster.redis.url.replace(cluster.redis.url.split(":")[2].split("@")[0], "very-secret")
    with pytest.raises(errors.AccessDenied) as caught:
        read_topology(SecretStr(url))
    assert "very-secret" not in str(caught.value)


def test_unreachable_cluster_is_reported() -> None:
    with pytest.raises(errors.StoreUnavailable, match="connecting to 127.0.0.1:1"):
        count_keys(SecretStr("redis://127.0.0.1:1"))


@pytest.mark.slow
def test_restore_that_runs_out_of_memory_puts_the_replaced_keys_back(single: SecretStr, catalogue: Catalogue) -> None:
    client: Any = Redis.from_url(single.get_secret_value())
    client.config_set("appendonly", "no")
    client.mset({f"price:{number}": bytes(20_000) for number in range(KEYS)})
    backup = backup_redis.take_redis_backup(catalogue, single, "main", datetime.now(UTC))
    client.flushall()
    for number in range(0, KEYS, 10):
        client.set(f"price:{number}", "newer", ex=86_400 if number % 20 else None)
    before = contents(client)
    client.config_set("maxmemory-policy", "noeviction")
    client.config_set("maxmemory", "16mb")
    with pytest.raises(errors.StoreUnavailable, match="(?s)maxmemory.*earlier values again"):
        restore_redis.restore_keys(catalogue, backup, single, scratch_redis, is_approved=True)
    assert contents(client) == before


@pytest.mark.slow
def test_ctrl_c_puts_the_replaced_keys_back(single: SecretStr, catalogue: Catalogue) -> None:
    client: Any = Redis.from_url(single.get_secret_value())
    client.mset({"price:1": "older", "price:2": "older"})
    backup = backup_redis.take_redis_backup(catalogue, single, "main", datetime.now(UTC))
    client.set("price:1", "newer")
    client.delete("price:2")
    before = contents(client)

    def interrupt(*_: object) -> None:
        assert contents(client) != before
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore_redis.restore_keys(catalogue, backup, single, scratch_redis, is_approved=True, progress=interrupt)
    assert contents(client) == before
