"""Append-only files copied while Redis writes and rewrites them restore completely, or are refused."""

from __future__ import annotations

import itertools
import random
import threading
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis import Redis, RedisCluster
from redis.exceptions import ResponseError

from tests.support.setups.redis_backup import SEED, catalogue, cluster, contents, fill, quiet, single
from tests.support.wait import wait_until
from tiering import errors
from tiering.backup.catalogue import Catalogue
from tiering.backup.redis import restore as restore_redis
from tiering.backup.redis import take as backup_redis
from tiering.backup.redis.backups import RedisBackups
from tiering.backup.stores.redis import append_only as redis_aof
from tiering.embedded.errors import StackError
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import BackupKind, BackupState, StoreName

__all__ = ["single", "catalogue", "cluster"]

ROUNDS = 5


@pytest.mark.slow
def test_cluster_is_restored_from_its_append_only_files(cluster, catalogue: Catalogue) -> None:  # type: ignore[no-untyped-def]  # noqa: F811
    backup = backup_redis.take_redis_backup(
        catalogue, SecretStr(cluster.redis.url), "main", datetime.now(UTC), kind=BackupKind.AOF
    )
    assert backup.kind is BackupKind.AOF
    expected = contents(RedisCluster.from_url(cluster.redis.url))
    assert RedisBackups(catalogue).verify(backup, datetime.now(UTC))["bytes"] == backup.size_bytes
    assert RedisBackups(catalogue).prove(backup, datetime.now(UTC))["keys"] == len(expected)
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN
    with restore_redis.open_loaded_backup(catalogue, backup, scratch_redis) as copy:
        assert contents(RedisCluster.from_url(copy.urls[0].get_secret_value())) == expected


@pytest.mark.slow
def test_backup_during_writes_and_rewrites_ends_between_two_commands(single: SecretStr, catalogue: Catalogue) -> None:  # noqa: F811
    client = Redis.from_url(single.get_secret_value())
    client.config_set("auto-aof-rewrite-percentage", 10)
    client.config_set("auto-aof-rewrite-min-size", "64kb")
    with writing(single) as acknowledged:
        for _ in range(ROUNDS):
            least = acknowledged()
            with suppress(ResponseError):  # a rewrite is already running
                client.bgrewriteaof()
            backup = backup_redis.take_redis_backup(catalogue, single, "single", datetime.now(UTC), kind=BackupKind.AOF)
            with restore_redis.open_loaded_backup(catalogue, backup, scratch_redis) as copy:
                there = Redis.from_url(copy.urls[0].get_secret_value())
                numbers = sorted(int(key.split(b":")[1]) for key in there.scan_iter(count=1000))
                assert numbers == list(range(len(numbers)))
                assert len(numbers) == copy.keys >= least
            print(f"{least} were acknowledged before, {copy.keys} are there, {backup.facts['masters']}")
    assert client.config_get("auto-aof-rewrite-percentage") == {"auto-aof-rewrite-percentage": "10"}


@contextmanager
def writing(url: SecretStr):  # type: ignore[no-untyped-def]
    """Write keys `n:0`, `n:1`, … one after another; yields a count of those acknowledged."""
    client = Redis.from_url(url.get_secret_value())
    done = [0]
    stop = threading.Event()
    dice = random.Random(SEED)

    def write() -> None:
        for number in itertools.count():
            if stop.is_set():
                return
            client.set(f"n:{number}", dice.randbytes(200))
            done[0] = number + 1

    thread = threading.Thread(target=write)
    thread.start()
    try:
        wait_until(lambda: done[0] > 100)
        yield lambda: done[0]
    finally:
        stop.set()
        thread.join()


def test_endless_rewrite_is_refused(single: SecretStr) -> None:
    client = Redis.from_url(single.get_secret_value())
    fill(client, 300)
    client.config_set("rdb-key-save-delay", 1_000_000)  # microseconds for each key
    client.bgrewriteaof()
    wait_until(lambda: not quiet(client))
    with pytest.raises(errors.CommitConflict, match="being rewritten"), redis_aof.open_aof_files(single, "single", 0.2):
        pass
    client.config_set("rdb-key-save-delay", 0)
    client.client_kill_filter(_type="replica")


def test_remote_or_disabled_aof_is_reported(single: SecretStr, catalogue: Catalogue, tmp_path: Path) -> None:  # noqa: F811
    client = Redis.from_url(single.get_secret_value())
    client.set("a", 1)
    home = Path(client.config_get("dir")["dir"])
    folder = home / client.config_get("appenddirname")["appenddirname"]
    aside = folder.rename(tmp_path / "aside")
    with pytest.raises(errors.PermanentError, match="HINT: Run this on the server's machine"):
        backup_redis.take_redis_backup(catalogue, single, "single", datetime.now(UTC), kind=BackupKind.AOF)
    folder.mkdir()
    for file in aside.iterdir():  # another server's files at the same path
        (folder / file.name).write_bytes(file.read_bytes() if "manifest" in file.name else b"")
    with pytest.raises(errors.PermanentError, match="another server's"):
        backup_redis.take_redis_backup(catalogue, single, "single", datetime.now(UTC), kind=BackupKind.AOF)
    client.config_set("appendonly", "no")
    with pytest.raises(errors.PermanentError, match="has no append-only file"):
        backup_redis.take_redis_backup(catalogue, single, "single", datetime.now(UTC), kind=BackupKind.AOF)
    assert catalogue.entries(StoreName.REDIS) == []


def test_truncated_file_fails_the_test_restore(single: SecretStr, catalogue: Catalogue, tmp_path: Path) -> None:  # noqa: F811
    client = Redis.from_url(single.get_secret_value())
    fill(client, 50)
    backup = backup_redis.take_redis_backup(catalogue, single, "single", datetime.now(UTC), kind=BackupKind.AOF)
    with restore_redis.open_loaded_backup(catalogue, backup, scratch_redis) as copy:
        assert copy.keys == 50
    [part] = backup_redis.master_parts(backup)
    folder = tmp_path / "cut"
    folder.mkdir()
    for name, objects in part.files:
        (folder / name).write_bytes(b"".join(catalogue.vault.fetch(stored) for stored in objects))
    last = folder / part.files[-1][0]
    last.write_bytes(last.read_bytes()[:-1])
    with pytest.raises(StackError, match="the process exited"), scratch_redis([folder], []):
        pass
