"""Back up and restore a Redis with two keys, through a vault in a directory."""

from datetime import UTC, datetime

from redis import Redis

from tests.support.setups.small_vault import open_catalogue
from tiering.backup.interface import RestoreRequest
from tiering.backup.redis.backups import RedisBackups
from tiering.backup.redis.take import take_redis_backup


def back_up(directory, url):
    with Redis.from_url(url.get_secret_value()) as client:
        client.config_set("repl-diskless-sync-delay", 0)
        client.config_set("cluster-announce-ip", "127.0.0.1")  # a lone master does not know its address
        for key in ("price", "volume"):
            client.set(key, "older")
    catalogue = open_catalogue(directory / "vault")
    take_redis_backup(catalogue, url, "main", datetime.now(UTC))
    return RedisBackups(catalogue)


def restore(backups, url, **options):
    backups.restore(RestoreRequest("latest", url.get_secret_value(), datetime.now(UTC), **options))
