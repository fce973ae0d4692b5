"""The backup flows: backups are taken, verified, mirrored and published, and a failure fails the run."""

from __future__ import annotations

from base64 import b64encode
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from prefect import get_client, tags
from pydantic import SecretStr

import tiering.sql
from flows import verification
from flows.backup import backup, backup_retention, log_gaps
from flows.drill import dr_drill
from tests.support.servers.faulty_proxy import FaultyProxy
from tests.support.servers.receivers import http_receiver
from tests.support.setups.flow_runs import artifact, environment, failed_tasks, task_runs
from tiering.backup.catalogue import Catalogue, mirror_to_postgres
from tiering.backup.mongo import take as backup_mongo
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.cli import commands
from tiering.model.backup import BackupKind, BackupState, StoreName
from tiering.settings import Settings
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.postgres.connection import Postgres, execute, fetch

FILES = StoreName.APPLICATION_DATA
FULL = BackupKind.FULL


@pytest.fixture
def catalogue(prefect: None, fresh_settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Catalogue:
    """A dedicated bucket, and application data with two files."""
    settings = fresh_settings.model_copy(update={"app_data_dir": tmp_path / "data"})
    (tmp_path / "data").mkdir()
    for number in range(2):
        (tmp_path / "data" / f"{number}.txt").write_text("text " * 100)
    for name, value in environment(settings).items():
        monkeypatch.setenv(name, value)
    key = b64encode(b"f" * 32).decode()
    monkeypatch.setenv("TIERING_BACKUP_KEY", key)
    database = Postgres(settings.warm_pg_url, "warm PostgreSQL")
    with database.transaction("prepare", "ledger") as connection:
        execute(connection, tiering.sql.read("ledger"))
    database.close()
    keys = settings.s3_access_key, settings.s3_secret_key
    return Catalogue(
        Vault(S3Objects(settings.s3_url, settings.backup_bucket, *keys, settings.s3_region), Keyring(SecretStr(key)))
    )


def test_a_backup_is_taken_proven_mirrored_and_shown(catalogue: Catalogue, fresh_settings: Settings) -> None:
    state = backup(FILES, FULL, return_state=True)
    assert state.is_completed(), state.message
    [entry] = catalogue.entries()
    assert entry.state is BackupState.PROVEN
    assert state.message == "1 backup of application_data taken, 1 verified by a test restore"
    assert (state.result().backup_ids, state.result().proven) == ((entry.backup.backup_id,), (entry,))
    with get_client(sync_client=True) as client:
        name = client.read_flow_run(state.state_details.flow_run_id).name
    assert name.startswith("back up application_data full 20")
    assert name.endswith(f"Z: {state.message}")
    [row] = artifact("backup-application-data")
    assert (row["backup"], row["state"]) == (entry.backup.backup_id, "PROVEN")
    database = Postgres(fresh_settings.warm_pg_url, "warm PostgreSQL")
    with database.transaction("read", "mirror", read_only=True) as connection:
        assert [tuple(one) for one in fetch(connection, "SELECT backup_id, state FROM tiering.backup")] == [
            (entry.backup.backup_id, "PROVEN")
        ]
    database.close()

    kept = backup_retention(return_state=True)
    assert kept.is_completed(), kept.message
    [row] = artifact("backup-retention")
    assert row["verdict"] == "kept"
    assert "kept for 90 d" in row["why"]
    paused = backup_retention(at=datetime.now(UTC) + timedelta(days=2), dry_run=True, return_state=True)
    assert "Nothing of application_data/main expires: the newest backup is from" in paused.message


@pytest.mark.slow
def test_the_flows_name_what_is_left_out_and_keep_the_backup_before_a_loss(catalogue, tmp_path):
    paths = [tmp_path / "data" / f"report-{number}" for number in range(20)]
    for path in paths:
        path.touch()
    (tmp_path / "data" / "uploads").symlink_to(tmp_path)
    [good_id] = backup(FILES).backup_ids
    [row] = artifact("backup-application-data")
    assert "uploads" in row["not covered"]
    for path in paths:
        path.unlink()
    assert "shrank from about 22 files to 2" in backup(FILES, return_state=True).message
    backup_retention()
    assert [row["backup"] for row in artifact("backup-retention") if "has lost most" in row["why"]] == [good_id]


@pytest.mark.slow
def test_if_changed_takes_no_backup_until_something_changes(catalogue: Catalogue, tmp_path: Path) -> None:
    before = 0
    for text, count in (("one", 1), ("one", 1), ("other", 2)):
        (tmp_path / "data" / "0.txt").write_text(text)
        state = backup(FILES, FULL, if_changed=True, return_state=True)
        assert state.is_completed(), state.message
        assert [entry.state for entry in catalogue.entries()] == [BackupState.PROVEN] * count
        skipped = [name for name, one in task_runs(state, 4).items() if one["state_name"] == "Skipped"]
        assert len(skipped) == (2 if count == before else 0)
        is_unchanged = (
            state.message == "no backup of application_data taken: nothing has changed since the newest backup"
        )
        assert is_unchanged == (count == before) == (state.name == "Skipped")
        before = count


@pytest.mark.slow
def test_the_graph_has_a_chain_for_each_server_and_one_failure_does_not_stop_the_other(
    catalogue: Catalogue, monkeypatch: pytest.MonkeyPatch, fresh_settings: Settings
) -> None:
    with closing(FaultyProxy(fresh_settings.hot_mongo_url.get_secret_value())) as proxy:
        # The same server under another address counts as a second one, and rejects this login.
        place = urlsplit(proxy.url).netloc
        monkeypatch.setenv("TIERING_WARM_MONGO_URL", f"mongodb://nobody:wrong@{place}/warm?directConnection=true")
        state = backup(StoreName.MONGODB, FULL, return_state=True)
    assert state.is_failed()
    assert (state.message or "").startswith("mongodb/warm: ")
    assert [(entry.backup.source, entry.state) for entry in catalogue.entries()] == [("hot", BackupState.PROVEN)]
    assert failed_tasks(state, 6) == ["back up mongodb/warm full"]
    with get_client(sync_client=True) as client:
        graph = client.request("GET", f"/flow_runs/{state.state_details.flow_run_id}/graph-v2").json()
    nodes = dict(graph["nodes"])
    edges = {(nodes[one["id"]]["label"], node["label"]) for node in nodes.values() for one in node["parents"]}
    assert ("back up mongodb/hot full", "test-restore hot") in edges
    assert not [edge for edge in edges if "warm" in edge[0] and "hot" in edge[1]]


@pytest.mark.slow
def test_the_command_also_backs_up_the_second_server_if_the_first_fails(
    catalogue: Catalogue, monkeypatch: pytest.MonkeyPatch, fresh_settings: Settings
) -> None:
    with closing(FaultyProxy(fresh_settings.hot_mongo_url.get_secret_value())) as proxy:
        place = urlsplit(proxy.url).netloc
        monkeypatch.setenv("TIERING_HOT_MONGO_URL", f"mongodb://nobody:wrong@{place}/hot?directConnection=true")
        assert commands.run(["backup", "mongodb", "--no-prove"]) != 0
    assert [(entry.backup.source, entry.state) for entry in catalogue.entries()] == [("warm", BackupState.VERIFIED)]


@pytest.mark.slow
def test_failed_backup_fails_the_run(catalogue: Catalogue, tmp_path: Path) -> None:
    for path in (tmp_path / "data").iterdir():
        path.unlink()
    (tmp_path / "data").rmdir()
    state = backup(FILES, FULL, return_state=True)
    assert state.is_failed()
    assert "application_data/main" in (state.message or "")
    assert catalogue.entries() == []
    assert failed_tasks(state, 4) == ["back up application_data/main full"]
    assert sorted(one["state_name"] for one in task_runs(state, 4).values()).count("NotReady") == 1


@pytest.mark.slow
def test_archive_is_checked_once_there_is_a_backup(catalogue: Catalogue, fresh_settings: Settings) -> None:
    state = log_gaps(return_state=True)
    assert state.is_completed(), state.message
    assert fresh_settings.hot_mongo_url
    now = datetime.now(UTC)
    backup_mongo.take_mongo_backup(catalogue, fresh_settings.hot_mongo_url, "main", now)
    state = log_gaps(now + timedelta(hours=1), return_state=True)
    assert state.is_failed()
    assert "mongodb/main: nothing has been archived since" in (state.message or "")
    assert failed_tasks(state, 2) == ["check archives"]


@pytest.mark.slow
def test_a_stopped_monitor_is_reported_also_without_a_policy(
    catalogue: Catalogue, monkeypatch: pytest.MonkeyPatch
) -> None:
    with http_receiver() as (port, posts):
        monkeypatch.setenv("TIERING_NOTIFY_URLS", f"json://127.0.0.1:{port}/hook")
        monkeypatch.setenv("TIERING_MONITOR_URL", f"http://127.0.0.1:{port}")  # the receiver has no metrics
        monkeypatch.setenv("TIERING_POLICIES", "mistyped.yaml")
        assert log_gaps(return_state=True).is_failed()
    assert [post["title"] for post in posts if "path" not in post] == ["MonitorSilent"]


@pytest.mark.slow
def test_backups_that_vanished_from_the_bucket_are_reported(catalogue: Catalogue, fresh_settings: Settings) -> None:
    assert fresh_settings.hot_mongo_url
    backup_mongo.take_mongo_backup(catalogue, fresh_settings.hot_mongo_url, "main", datetime.now(UTC))
    with closing(Postgres(fresh_settings.warm_pg_url, "warm PostgreSQL")) as database:
        assert mirror_to_postgres(catalogue, database) == 1
    catalogue.vault.discard([stat.key for stat in catalogue.vault.list_objects("")])
    state = log_gaps(return_state=True)
    assert state.is_failed()
    assert "mongodb/main: the backup location has no backup of this source any more" in (state.message or "")


@pytest.mark.slow
def test_a_run_of_an_old_schedule_does_nothing_but_a_manual_one_backs_up(
    catalogue: Catalogue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tags("auto-scheduled"):  # as Prefect's scheduler does
        backup(FILES, FULL, proof=False)
        (policy := tmp_path / "own.yaml").write_text("telemetry: {hot_to_warm: 7d, retention: 5y}\n")
        monkeypatch.setenv("TIERING_POLICIES", str(policy))
        states = [backup(FILES, FULL, return_state=True), dr_drill(return_state=True)]
    assert [(state.is_completed(), state.message) for state in states] == [
        (True, "the policy file has no full backup of application_data, so no backup was taken"),
        (True, "the policy file has no recovery group 1, so no drill was run"),
    ]
    assert len(catalogue.entries()) == 1
    backup(FILES, FULL, proof=False)
    backup_retention(at=datetime.now(UTC) + timedelta(hours=1))
    assert len(catalogue.entries()) == 2
    monkeypatch.delenv("TIERING_BACKUP_KEY")
    assert log_gaps(return_state=True).is_completed()


@pytest.mark.slow
def test_a_scheduled_test_restore_takes_the_newest_backup_and_fails_on_damage(catalogue: Catalogue) -> None:
    assert verification.test_restore(FILES, return_state=True).name == "Skipped"
    for hours in (1, 2, 3):
        backup(FILES, FULL, proof=False, at=datetime.now(UTC) + timedelta(hours=hours))
    catalogue.vault.discard([catalogue.entries()[-1].backup.objects[0].name])
    names = [verification.test_restore(FILES, return_state=True).name for _ in range(3)]
    assert names == ["Failed", "Completed", "Skipped"]
    assert [entry.state for entry in catalogue.entries()] == ["VERIFIED", "PROVEN", "FAILED"]
