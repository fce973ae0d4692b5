"""What a scratch server overrides is listed, and is either handled by a real restore or named."""

import re
import signal
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import psycopg2
import pytest
from pydantic import SecretStr
from pymongo import MongoClient

from tests.support.servers.operator_postgres import OperatorServer
from tests.support.setups.drill import run_drill
from tests.support.setups.small_vault import open_catalogue
from tests.support.setups.table_dataset import POLICIES
from tiering.backup.interface import RestoreRequest
from tiering.backup.postgres.backups import PostgresBackups
from tiering.backup.postgres.take import take_postgres_backup
from tiering.embedded.scratch import redis
from tiering.embedded.scratch.postgres import LocalScratchPostgres
from tiering.embedded.scratch.servers import scratch_mongo
from tiering.model.backup import BackupKind
from tiering.model.recovery import Incident
from tiering.policy.recovery import parse_objectives
from tiering.recovery.run import DrillKit
from tiering.stores.servers.scratch import SESSION_OPTIONS

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/reference/backups.md"
PATHS = ("certificates/server.crt", "certificates/server.key", "log", "run")
OF_ANOTHER_MACHINE = {
    "huge_pages": "on",
    "shared_buffers": "4TB",
    "lc_messages": "xx_XX.UTF-8",
    "shared_preload_libraries": "pg_stat_statements, absent",
    "session_preload_libraries": "absent",
}


@pytest.fixture
def server():
    with OperatorServer() as running:
        running.create()
        yield running


def back_up(server, tmp_path):
    catalogue = open_catalogue(tmp_path / "vault")
    take_postgres_backup(catalogue, SecretStr(server.url("app")), "main", BackupKind.FULL, datetime.now(UTC))
    return PostgresBackups(catalogue)


def restore_side_copy(backups, into):
    return str(backups.restore(RestoreRequest("latest", str(into), datetime.now(UTC), is_side_copy=True)))


def recover(backups, into):
    return str(backups.recover(backups.window().ends, str(into), is_approved=False))


def append(file, text):
    file.write_text(f"{file.read_text()}{text}\n")


def test_the_manual_lists_everything_that_a_scratch_server_overrides():
    scratch = LocalScratchPostgres()
    with (
        scratch.start_empty(str(scratch.bin / "initdb")) as started,
        closing(psycopg2.connect(started.url().get_secret_value(), options=SESSION_OPTIONS)) as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute("SELECT name FROM pg_settings WHERE source IN ('command line', 'client')")
        names = {name for (name,) in cursor} - {"application_name"}
        names.update(re.findall(r'"(\w+)=', (started.directory / "postmaster.opts").read_text()))
    with scratch_mongo() as url, MongoClient(url.get_secret_value()) as client:
        names.update(client.admin.command("getCmdLineOpts")["parsed"])
    for name, text in vars(redis).items():
        if name.endswith("CONFIGURATION"):
            names.update(line.split()[0] for line in text.splitlines())

    section = PAGE.read_text().partition("### What a scratch server overrides")[2].partition("\n#")[0]
    assert {"ssl", "hba_file", "search_path", "security", "maxmemory"} < names
    assert names - set(re.findall("`(.*?)`", section)) == set()


def test_the_drill_and_the_recovery_name_the_lost_paths_and_tls_stays_on(server, tmp_path):
    backups = back_up(server, tmp_path)
    kit = DrillKit(backups.catalogue.vault, (backups,), parse_objectives(POLICIES.read_text(), "policies"), {})
    notes = "\n".join(run_drill(kit, 1, Incident.COMPLETE_OUTAGE, seed=0, is_quick=True).notes)
    assert "WARNING" not in recover(backups, server.directory / "beside")
    assert "ssl" not in restore_side_copy(backups, server.directory / "copy")
    server.lose()

    summary = recover(backups, server.data)

    for text in (notes, summary):
        assert [path for path in PATHS if f"{server.controller / path} (" not in text] == []
        assert "archive_command" in text
        assert "secret" not in text
    server.create_controller()
    server.start(server.data)
    assert server.sql("SHOW ssl") == [("on",)]


def test_a_certificate_in_the_data_directory_is_no_reason_to_warn(server, tmp_path):
    for setting, name in (("cert", "server.crt"), ("key", "server.key")):
        (server.controller / "certificates" / name).rename(server.data / name)
        append(server.data / "custom.conf", f"ssl_{setting}_file = '{server.data / name}'\nssl_ca_file = ''")
    backups = back_up(server, tmp_path)
    server.lose()

    assert "ssl_" not in recover(backups, server.data)


def test_tls_from_outside_the_data_directory_is_not_lost_in_silence(server, tmp_path):
    server.stop(signal.SIGINT)
    outside = (server.data / "custom.conf").rename(server.controller / "custom.conf")
    (server.data / "postgresql.conf").write_text(f"include '{outside}'\n")
    server.start(server.data)
    backups = back_up(server, tmp_path)
    server.lose()

    summary = recover(backups, server.data)

    assert "WARNING: TLS" in summary
    assert str(outside) in summary


@pytest.mark.parametrize("rule", ["", "host all @../controller/admins all reject"], ids=["hostssl", "list of names"])
def test_a_side_copy_starts_on_a_machine_that_has_nothing_of_the_original(server, tmp_path, rule):
    for name, value in OF_ANOTHER_MACHINE.items():
        append(server.data / "custom.conf", f"{name.upper()} '{value}' # for production")
    if rule:
        (server.data / "pg_hba.conf").write_text(f"{rule}\n")
    backups = back_up(server, tmp_path)
    server.lose()

    summary = restore_side_copy(backups, server.data)

    server.start(server.data)
    assert server.sql("SHOW shared_preload_libraries", "app") == [("pg_stat_statements",)]
    for text in (summary, recover(backups, server.directory / "primary")):
        assert [name for name in ("ssl_key_file", *OF_ANOTHER_MACHINE) if name not in text] == []


def test_a_side_copy_that_becomes_the_primary_has_tls_again(server, tmp_path):
    append(server.data / "custom.conf", "allow_alter_system = on")
    backups = back_up(server, tmp_path)
    server.lose()
    restore_side_copy(backups, server.data)
    server.start(server.data)
    server.create_controller()
    (server.data / "pg_hba.conf.original").rename(server.data / "pg_hba.conf")

    backups.make_primary(SecretStr(server.url("tiering")))

    server.stop(signal.SIGINT)
    server.start(server.data)
    assert server.sql("SHOW ssl") == [("on",)]
    assert "side_copy" not in (server.data / "postgresql.auto.conf").read_text()
