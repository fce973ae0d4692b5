"""Configuration backups contain the project's configuration but not the keys, and are taken only on change."""

from __future__ import annotations

from base64 import b64encode
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import SecretStr
from redis import Redis

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.installation import Installation
from tests.support.setups.table_dataset import POLICIES, open_world
from tiering.backup.catalogue import Catalogue
from tiering.backup.files import restore as restore_files
from tiering.backup.files import take as backup_files
from tiering.backup.files.backups import ConfigurationBackups, collect_configuration
from tiering.backup.stores.configuration import redact_setting
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.embedded.scratch.redis import scratch_redis
from tiering.model.backup import StoreName
from tiering.settings import Settings
from tiering.stores.postgres.connection import execute

CANARY = "canary-5e1f"
ROOT = POLICIES.parents[1]
NOW = datetime(2026, 11, 23, 1, 30, tzinfo=UTC)


def test_configuration_is_restored_and_changes_are_detected(fresh_settings: Settings, tmp_path: Path) -> None:
    key = SecretStr(b64encode(b"k" * 32).decode())
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(key)))
    empty = tmp_path / "empty.rdb"
    empty.write_bytes(b"REDIS0009\xff" + bytes(8))
    with open_world(fresh_settings) as world, scratch_redis([empty], []) as [redis]:
        client = Redis.from_url(redis.get_secret_value())
        client.execute_command("ACL SETUSER", "app", "on", f">{CANARY}", "~*", "+@read")
        client.config_set("masterauth", CANARY)

        def look(minutes: int) -> backup_files.Backup | None:
            sources = collect_configuration(ROOT, POLICIES, {"warm": world.stores.warm}, redis)
            assert CANARY.encode() not in b"".join(sources.texts.values())
            assert redis.get_secret_value().split(":")[2].split("@")[0].encode() not in b"".join(sources.texts.values())
            return backup_files.backup_if_changed(
                catalogue, StoreName.CONFIGURATION, sources, NOW + timedelta(minutes=minutes)
            )

        first = look(0)
        assert first is not None
        assert look(5) is None
        client.config_set("maxmemory", 123_456_789)
        second = look(10)
        assert second is not None
        with world.stores.warm.transaction("change", "schema") as connection:
            execute(connection, "CREATE TABLE public.new_one (a int)")
        third = look(15)
        assert third is not None
    assert ConfigurationBackups(catalogue).prove(third, NOW)["files"] == third.facts["files"]
    restore_files.restore_snapshot(catalogue.vault, third, tmp_path / "there")
    there = tmp_path / "there"
    assert (there / "policies.yaml").read_bytes() == POLICIES.read_bytes()
    assert (there / "project" / "prefect.yaml").read_bytes() == (ROOT / "prefect.yaml").read_bytes()
    assert "maxmemory 123456789" in (there / "servers" / "redis.conf").read_text()
    assert "new_one" in (there / "servers" / "postgresql-warm.schema.json").read_text()
    assert not list(there.rglob(".env*"))


@pytest.mark.slow
def test_env_is_backed_up_without_the_keys(fresh_settings: Settings, tmp_path: Path) -> None:
    site = Installation.on(fresh_settings, tmp_path)
    before = (tmp_path / ".env").read_text()
    keys = ("# TIERING_BACKUP_KEY", "export AWS_SECRET_ACCESS_KEY", "tiering_backup_s3_secret_key ")
    (tmp_path / ".env").write_text(before + "".join(f"{key}={CANARY}\n" for key in keys) + "MY_AWS_ROLE='a\nb'\n")
    site.ok("backup", "configuration")
    site.ok("restore", "--store", "configuration", "--into", "there")
    saved = tmp_path / "there" / "installation" / ".env"
    assert saved.stat().st_mode & 0o077 == 0
    assert all(text in saved.read_text() for text in (site.setting("hot_pg_url"), "MY_AWS_ROLE='a\nb'"))
    assert not [text for text in (CANARY, site.setting("backup_key")) if text in saved.read_text()]


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("requirepass", "x", "(hidden)"),
        ("requirepass", "", ""),
        ("primary_conninfo", "host=a password='x y' user=b", "host=a password=(hidden) user=b"),
        ("archive_command", "push s3://k:v@host/b %p", "push s3://host/b %p"),
        ("work_mem", "4MB", "4MB"),
    ],
)
def test_secrets_are_hidden(name: str, value: str, expected: str) -> None:
    assert redact_setting(name, value) == expected
