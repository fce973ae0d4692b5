"""A restored PostgreSQL starts although its configuration was elsewhere, as on Debian, and says what it lacks."""

import json
import shutil
import signal
from datetime import UTC, datetime

import psycopg2
import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tests.support.servers.debian_postgres import LDAP_PASSWORD, TOKEN, DebianServer
from tests.support.setups.postgres_backup import KEY
from tiering.backup.catalogue import Catalogue
from tiering.backup.interface import RestoreRequest
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.take import take_postgres_backup
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import BackupKind
from tiering.stores.postgres.restore_settings import configure_recovery

SETTINGS = "SELECT current_setting(name) FROM unnest('{TimeZone,work_mem,max_prepared_transactions}'::text[]) name"


@pytest.fixture
def server():
    with DebianServer() as running:
        running.create()
        yield running


@pytest.fixture
def catalogue(tmp_path):
    return Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)))


def back_up(catalogue, server, role):
    return take_postgres_backup(catalogue, SecretStr(server.url(role)), "main", BackupKind.FULL, datetime.now(UTC))


def lose_and_restore(catalogue, server):
    """Restore a primary, which no isolation keeps from the original's paths, and return the summary."""
    server.stop(signal.SIGQUIT)
    shutil.rmtree(server.etc)
    shutil.rmtree(server.data)
    request = RestoreRequest("latest", str(server.directory / "restored"), datetime.now(UTC))
    return str(PostgresBackups(catalogue).restore(request))


def test_the_settings_and_rules_return_without_the_paths_and_no_secret_is_shown(catalogue, server):
    server.sql("BEGIN; CREATE TABLE pending (); PREPARE TRANSACTION 'pending'")
    settings = server.sql(SETTINGS)
    backup = back_up(catalogue, server, "tiering")
    summary = lose_and_restore(catalogue, server)
    server.start(server.directory / "restored")

    assert server.sql(SETTINGS) == settings == [("Asia/Kathmandu",), ("7MB",), ("3",)]
    assert server.sql("SHOW app.token") == [(TOKEN,)]
    assert server.sql("SELECT map_name FROM pg_ident_file_mappings") == [("admins",)]
    with pytest.raises(psycopg2.OperationalError, match="rejects connection"):
        server.sql("SELECT 1", "all")
    assert not server.etc.exists()
    assert "archive_command" in summary
    assert "unlogged" not in summary
    assert "secret" not in summary + json.dumps(backup.facts)
    rules = server.directory / "restored/pg_hba.conf"
    assert LDAP_PASSWORD.encode() in rules.read_bytes()
    assert rules.stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["no superuser", "a list of names in a file", "a lost object"])
def test_without_the_rules_it_allows_only_local_logins_and_says_so(catalogue, server, obstacle, caplog):
    server.sql("CREATE UNLOGGED TABLE public.sessions AS SELECT 1")
    if obstacle == "a list of names in a file":
        (server.etc / "pg_hba.conf").write_text("host all @admins 127.0.0.1/32 trust\n")
    backup = back_up(catalogue, server, "backups" if obstacle == "no superuser" else "tiering")
    if obstacle == "a lost object":
        catalogue.vault.discard([f"{backup.prefix}configuration"])
        PostgresBackups(catalogue).verify(backup, backup.ended_at)
        assert f"configuration of {backup.backup_id} is lost" in caplog.text
    summary = lose_and_restore(catalogue, server)
    assert "postgres.public.sessions" in summary
    server.start(server.directory / "restored")

    assert server.sql("TABLE sessions") == []
    assert "pg_hba.conf is new" in summary
    assert server.sql("SELECT auth_method FROM pg_hba_file_rules") == [("peer",), ("scram-sha-256",)]
    if obstacle == "a lost object":
        assert "their defaults" in summary
    else:
        assert "pg_hba.conf" in backup.facts["left_out"][-1]
        assert server.sql(SETTINGS) == [("Asia/Kathmandu",), ("7MB",), ("3",)]


def test_an_include_that_this_machine_lacks_is_disabled(tmp_path):
    (tmp_path / "own.conf").touch()
    (tmp_path / "postgresql.conf").write_text("include 'own.conf'\ninclude '../lost.conf'\ninclude_dir '../lost'\n")
    configure_recovery(tmp_path, "0/1", 1, is_side_copy=False)
    lines = (tmp_path / "postgresql.conf").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == ["include 'own.conf'"]
