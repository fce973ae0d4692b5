"""Backups at another endpoint or in a directory: settings, moving them, and what `doctor` and the monitor report."""

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

from infra.make_env import KUBERNETES
from tests.stores.objects.contract_objects import fetched, put
from tests.support.setups.installation import Installation
from tiering.backup import location
from tiering.embedded import Stack
from tiering.embedded.scratch.servers import scratch_objects
from tiering.errors import BadArgument, SettingsError
from tiering.monitor.api import open_targets
from tiering.settings import load_recovery_settings
from tiering.stores.objects.backups import open_backup_location
from tiering.stores.objects.directory import INCOMING, BackupDirectory

LAKE = {"s3_url": "http://127.0.0.1:1", "s3_access_key": "lake", "s3_secret_key": "lake's", "s3_region": "eu-west-1"}
OTHER = "http://127.0.0.1:2"
KEYS = {"backup_s3_access_key": "own", "backup_s3_secret_key": "own's"}


def lines(values):
    return "".join(f'TIERING_{name.upper()}="{value}"\n' for name, value in values.items())


def kit(directory, **values):
    """Return an installation that has these settings and no others."""
    directory.mkdir(exist_ok=True)
    (directory / ".env").write_text(lines(values))
    return Installation(directory)


def settings_of(directory, **values):
    return load_recovery_settings(kit(directory, backup_key="unused", **values).directory / ".env")


def add_settings(site, **values):
    with (site.directory / ".env").open("a") as file:
        file.write(lines(values))


@pytest.fixture
def site(fresh_settings, tmp_path):
    return Installation.on(fresh_settings, tmp_path)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, (LAKE["s3_url"], "lake", "eu-west-1")),
        ({"backup_dir": "", "backup_s3_url": ""}, (LAKE["s3_url"], "lake", "eu-west-1")),
        ({"backup_s3_url": LAKE["s3_url"] + "/"}, (LAKE["s3_url"], "lake", "eu-west-1")),
        (KEYS, (LAKE["s3_url"], "own", "eu-west-1")),
        ({"backup_s3_url": OTHER, **KEYS}, (OTHER, "own", "us-east-1")),
        (
            {"backup_s3_url": "https://s3.us-west-2.amazonaws.com", "backup_s3_region": "us-west-2"},
            ("https://s3.us-west-2.amazonaws.com", "", "us-west-2"),
        ),
    ],
)
def test_keys_of_the_lake_are_used_only_at_its_endpoint(tmp_path, values, expected):
    """Opening a location makes no request."""
    objects = open_backup_location(settings_of(tmp_path, **LAKE, **values))
    assert (objects.endpoint_url, objects.access_key.get_secret_value(), objects.region) == expected


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({}, "TIERING_S3_URL .*required if there is no other backup location"),
        ({"backup_dir": "backups"}, "TIERING_BACKUP_DIR .*absolute path"),
        ({"backup_dir": "/backups", "backup_s3_url": OTHER}, "not both"),
        ({"backup_s3_url": "http://user:hunter2@127.0.0.1:2"}, "without credentials"),
        ({"backup_s3_url": OTHER, **LAKE}, "TIERING_BACKUP_S3_ACCESS_KEY"),
    ],
)
def test_incomplete_or_ambiguous_location_is_refused(tmp_path, values, message):
    with pytest.raises(SettingsError, match=message) as caught:
        open_backup_location(settings_of(tmp_path, **values))
    assert "hunter2" not in str(caught.value)


def test_stack_keeps_the_lines_of_the_backup_location(stack, tmp_path):
    ours = lines({"backup_s3_url": OTHER, "backup_bucket": "far-away", **KEYS})
    (tmp_path / ".env").write_text(ours)
    Stack(stack.directory, services={"s3"}).write_env(tmp_path / ".env")
    assert (tmp_path / ".env").read_text().startswith(ours)
    assert load_recovery_settings(tmp_path / ".env").backup_bucket == "far-away"


def test_warning_names_only_a_location_on_the_disk_of_the_data(tmp_path):
    def warning(stack_dir, **values):
        return location.shared_disk_warning(settings_of(tmp_path, **values), stack_dir)

    assert "a lost disk loses both" in warning(tmp_path, **LAKE)
    assert str(tmp_path) in warning(tmp_path, backup_dir=tmp_path)
    assert not warning(Path("/dev"), backup_dir=tmp_path)
    only_prefect = tmp_path / "remote" / ".stack"
    only_prefect.mkdir(parents=True)
    (only_prefect.parent / ".env").write_text("TIERING_HOT_PG_URL=postgresql://db.example/a\nTIERING_LAKE=s3://lake\n")
    assert not warning(only_prefect, backup_dir=tmp_path)
    assert not warning(tmp_path / "no stack", backup_dir=tmp_path)
    assert not warning(tmp_path, **LAKE | {"s3_url": "https://s3.example"})
    assert not warning(tmp_path, **LAKE, backup_s3_url="https://s3.example", **KEYS)

    in_cluster = LAKE | {"s3_url": f"http://{KUBERNETES['s3']}"}
    assert "a lost disk loses both" in warning(tmp_path, **in_cluster)
    assert warning(tmp_path, **in_cluster, backup_s3_url="http://s3.tiering-stores.svc.cluster.local:8333", **KEYS)
    assert not warning(tmp_path, **in_cluster, backup_s3_url="https://s3.example", **KEYS)


def test_copy_keeps_times_and_skips_leases_and_what_is_there(tmp_path):
    source = BackupDirectory(tmp_path / "old")
    target = BackupDirectory(tmp_path / "new")
    source.initialize()
    long_ago = datetime(2020, 1, 2, tzinfo=UTC)
    for key in ("log/a/1", "lease/a/1/held"):
        put(source, key, key.encode())
        source.set_modified_at(key, long_ago)
    assert location.copy_backups(source, target, None, lambda _: None) == location.VaultCopyResult(1, 7, 0)
    put(source, "log/a/2", b"later")
    assert location.copy_backups(source, target, None, lambda _: None) == location.VaultCopyResult(1, 5, 1)
    assert {stat.key: fetched(target, stat.key) for stat in target.list()} == {
        "log/a/1": b"log/a/1",
        "log/a/2": b"later",
    }
    assert target.stat("log/a/1").modified_at == long_ago
    with pytest.raises(BadArgument, match="overlaps"):
        location.copy_backups(source, BackupDirectory(source.root / "inside"), None, lambda _: None)
    assert not (source.root / "inside").exists()


@pytest.mark.slow
def test_backups_move_to_a_directory_and_to_another_endpoint_and_restore_from_each(site, tmp_path):
    files = tmp_path / "application"
    files.mkdir()
    add_settings(site, app_data_dir=files)
    with scratch_objects() as (url, access_key, secret_key):
        endpoint = {"backup_s3_url": url, "backup_bucket": "far-away", "backup_dir": ""}
        endpoint |= {"backup_s3_access_key": access_key.get_secret_value()}
        endpoint |= {"backup_s3_secret_key": secret_key.get_secret_value()}
        for number, place in enumerate(({"backup_dir": tmp_path / "disk"}, endpoint)):
            (files / "model").write_text(f"version {number}")
            site.ok("backup", "application_data")
            site.ok("backup", "lake")
            (tmp_path / "location.env").write_text(lines(place))
            assert site.ok("backups", "copy", "location.env", "--json").json["objects"] > 0
            assert site.ok("backups", "copy", "location.env", "--json").json["objects"] == 0
            add_settings(site, **place)
            assert [one["state"] for one in site.ok("backups", "--json").json["backups"]] == ["PROVEN"] * 2 * (
                number + 1
            )
            elsewhere = kit(tmp_path / f"machine-{number}", backup_key=site.setting("backup_key"), **place)
            elsewhere.ok("restore", "--store", "application_data", "--into", "files")
            assert (elsewhere.directory / "files" / "model").read_text() == f"version {number}"
        assert site.tiering("backups", "copy", "location.env").code == 2


@pytest.mark.slow
def test_unmounted_directory_stops_backups_and_recovery_and_is_reported(site, fresh_settings, tmp_path):
    def verdicts():
        remarks = site.tiering("doctor", "--dir", tmp_path, "--json").json["remarks"]
        return {one["topic"]: one["verdict"] for one in remarks if one["server"] == str(disk)}

    def is_answering():
        with open_targets(fresh_settings.model_copy(update={"backup_dir": disk}), 0.0) as targets:
            [target] = [target for target in targets if target.name == "backups"]
            target.start_if_due(0.0)
            target.wait(60)
            return not target.problem

    disk = tmp_path / "disk"
    disk.mkdir()
    add_settings(site, backup_dir=disk)
    refused = site.tiering("backup", "lake")
    assert refused.code == 1
    assert "Mount the backup disk" in refused.err
    with pytest.raises(SystemExit) as ended:
        site.tiering("wal-fetch", "000000010000000000000002", "segment")
    assert ended.value.code == 200
    assert (verdicts(), is_answering(), list(disk.iterdir())) == ({"answer": "problem"}, False, [])

    site.ok("backups", "init")
    site.ok("backup", "lake")
    assert (verdicts(), is_answering()) == ({"backup": "ok", "disk": "limit"}, True)

    (disk / INCOMING / "of a killed writer").touch()
    os.utime(disk / INCOMING / "of a killed writer", (0, 0))
    (disk / INCOMING / "being written").touch()
    site.ok("backups", "retention", "--apply")
    assert [path.name for path in (disk / INCOMING).iterdir()] == ["being written"]
