"""A recovery into a volume, the owner of its files, and the backup that its plan names."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import drop_spare_databases, open_world
from tiering import errors
from tiering.backup.interface import RestoreRequest
from tiering.backup.plan.wal import consistent_at, parse_target
from tiering.recovery.recover import plan_recovery

pytestmark = pytest.mark.slow
OLD_FILES = ("PG_VERSION", "base", "postgresql.conf")


@pytest.fixture(scope="module")
def world():
    with tempfile.TemporaryDirectory(prefix="tiering-pgb-") as name:
        Path(name).chmod(0o711)  # under root, PostgreSQL runs as the user nobody
        with open_world(Path(name), DirectoryObjects(Path(name, "vault"))) as opened:
            drop_spare_databases(opened.stack, ("prefect", "trading_warm", "template0", "template1"))
            yield opened


@pytest.fixture(scope="module")
def first(world):
    """The first of two backups."""
    with world.streaming() as receiver:
        backup = world.backup()
        world.insert(0, 2)
        world.backup()
        world.insert(2, 2)
        world.await_stored(receiver)
    return backup


def mount(*words):
    if subprocess.run(["mount", *words], capture_output=True).returncode:
        pytest.skip("this user may not mount a file system")


@pytest.fixture
def volume(tmp_path):
    """An empty volume of uid 999 on a read-only root, as in a container."""
    mount("-t", "tmpfs", "tmpfs", tmp_path)
    try:
        (tmp_path / "data").mkdir()
        mount("-t", "tmpfs", "-o", "uid=999,gid=998", "tmpfs", tmp_path / "data")
        mount("-o", "remount,ro", tmp_path)
        yield tmp_path / "data"
    finally:
        subprocess.run(["umount", "--recursive", tmp_path], check=True)


def test_the_plan_names_the_backup_before_its_target(world, first, tmp_path):
    plan = plan_recovery([world.backups], consistent_at(first).isoformat(), {"postgresql": str(tmp_path)})

    assert [step.backup_id for step in plan.steps] == [first.backup_id]


def test_an_empty_volume_is_recovered_for_its_owner(world, first, volume):
    (volume / "lost+found").mkdir()
    os.chown(volume / "lost+found", 999, 998)

    world.backups.recover(consistent_at(first), str(volume), is_approved=False)

    assert (volume / "recovery.signal").exists()
    assert {(path.stat().st_uid, path.stat().st_gid) for path in [volume, *volume.rglob("*")]} == {(999, 998)}
    assert volume.stat().st_mode & 0o777 == 0o700


def test_an_interrupted_exchange_is_completed_and_keeps_the_old_cluster_whole(world, first, volume):
    for name in OLD_FILES:
        (volume / name).write_text("older")
    mount("--bind", volume / "base", volume / "base")  # its rename fails
    with pytest.raises(errors.PermanentError, match="cannot be moved"):
        world.backups.recover(consistent_at(first), str(volume), is_approved=True)
    assert not (volume / "PG_VERSION").exists(), "no server may start on the remaining files"
    subprocess.run(["umount", volume / "base"], check=True)

    result = world.backups.recover(consistent_at(first), str(volume), is_approved=True)

    assert {path.name: path.read_text() for path in result.previous_contents.iterdir()} == dict.fromkeys(
        OLD_FILES, "older"
    )
    assert (volume / "global/pg_control").exists()

    # The old cluster has the people who were erased since, so no backup may include it.
    subprocess.run(["cp", "-r", result.previous_contents, world.data], check=True)
    with world.streaming() as receiver, world.scratch.directory() as directory:
        world.backup()
        world.insert(4, 1)
        world.await_stored(receiver)
        restored = world.restore(parse_target("latest"), directory / "data")
        assert not (restored.directory / result.previous_contents.name).exists()


def test_a_read_only_place_is_refused_with_a_hint(world, first, volume):
    with pytest.raises(errors.AccessDenied, match="Read-only file system"):
        world.backups.restore(RestoreRequest("latest", str(volume), first.ended_at))
