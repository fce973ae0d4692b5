"""Resolving URLs to source names, on which archives, backups and commands must all agree."""

import pytest
from pydantic import SecretStr

from tiering.backup.sources import sources_of
from tiering.errors import SettingsError
from tiering.model.backup import StoreName
from tiering.settings import Settings, load_settings

ONE = ["main"]
TWO = ["hot", "warm"]


def named(store: StoreName, **urls: str | None) -> list[str]:
    values = {"hot_pg_url": "postgresql:///h", "warm_pg_url": "postgresql:///w", "s3_url": "http://127.0.0.1:1"}
    secrets = {"s3_access_key": SecretStr("a"), "s3_secret_key": SecretStr("b")}
    return list(sources_of(Settings(_env_file=None, **{**values, **secrets, **urls}), store))


@pytest.mark.parametrize(
    ("hot", "warm", "names"),
    [
        ("postgresql://u:p@db/hot", "postgresql://u:p@db:5432/warm", ONE),
        ("postgresql://u:p@db/hot", "postgresql://other:q@db/warm?sslmode=require", ONE),
        ("postgresql://u:p@db/hot", "postgresql://u:p@db:5433/warm", TWO),
        ("postgresql://a,b/hot", "postgresql://b:5432/warm", ONE),
        ("postgresql://a,b:5433/hot", "postgresql://b/warm", TWO),
        ("postgresql:///hot?host=/run/pg", "postgresql:///warm?host=/run/pg&port=5432", ONE),
    ],
)
def test_urls_of_postgresql(hot, warm, names):
    assert named(StoreName.POSTGRESQL, hot_pg_url=hot, warm_pg_url=warm) == names


@pytest.mark.parametrize(
    ("hot", "warm", "names"),
    [
        ("mongodb://u:p@db/hot", None, ONE),
        ("mongodb://u:p@db/hot", "mongodb://db:27017/warm", ONE),
        ("mongodb://a,b/hot?replicaSet=r", "mongodb://B:27017,c/warm?replicaSet=r", ONE),
        ("mongodb://db/hot", "mongodb://db:27018/warm", TWO),
        (None, None, []),
    ],
)
def test_urls_of_mongodb(hot, warm, names):
    assert named(StoreName.MONGODB, hot_mongo_url=hot, warm_mongo_url=warm) == names


def test_store_that_is_not_a_server_has_one_source():
    assert named(StoreName.LAKE) == named(StoreName.CONFIGURATION) == ONE
    assert named(StoreName.APPLICATION_DATA) == named(StoreName.REDIS) == []
    assert named(StoreName.APPLICATION_DATA, app_data_dir="/srv/files") == ONE


@pytest.mark.parametrize(
    ("url", "told"),
    [("redis+sentinel://:geheim@a,b/primary", "sentinel is not supported"), ("geheim@cache:6379", "write redis://")],
)
def test_unusable_redis_url_is_refused_at_startup(url, told, monkeypatch, tmp_path):
    for name, value in (
        ("HOT_PG", "postgresql:///h"),
        ("WARM_PG", "postgresql:///w"),
        ("S3", "http://s"),
        ("REDIS", url),
    ):
        monkeypatch.setenv(f"TIERING_{name}_URL", value)
    with pytest.raises(SettingsError, match=rf"TIERING_REDIS_URL .*{told}") as caught:
        load_settings(tmp_path / ".env")
    assert "geheim" not in str(caught.value)
