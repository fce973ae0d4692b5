"""A recovery that cannot replace PostgreSQL's directory leaves it, and the other destinations, as they were."""

from __future__ import annotations

import tempfile
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import drop_spare_databases, open_world
from tiering import errors
from tiering.backup.files.backups import ApplicationDataBackups
from tiering.backup.files.take import SnapshotSources, take_snapshot
from tiering.model.backup import StoreName
from tiering.recovery.recover import open_recovery, plan_recovery


@pytest.fixture
def world(tmp_path):
    with tempfile.TemporaryDirectory(prefix="tiering-pgb-") as directory:
        Path(directory).chmod(0o711)  # under root, PostgreSQL runs as the user nobody
        with open_world(Path(directory), DirectoryObjects(tmp_path / "bucket")) as opened:
            drop_spare_databases(opened.stack, ("template0",))
            yield opened


@pytest.mark.slow
def test_running_server_or_damaged_backup_changes_no_destination(world, tmp_path):
    files = tmp_path / "files"
    files.mkdir()
    take_snapshot(world.catalogue, StoreName.APPLICATION_DATA, SnapshotSources({"": files}), datetime.now(UTC))
    (files / "newer").touch()
    with world.streaming() as receiver:
        backup = world.backup()
        at = world.insert(0, 5)[2].at
        world.await_stored(receiver)
    sources = [world.backups, ApplicationDataBackups(world.catalogue)]
    into = {"application_data": str(files), "postgresql": str(world.data)}
    plan = plan_recovery(sources, at.isoformat(), into)
    with pytest.raises(errors.HeldError, match="Stop the server"), open_recovery(sources, into, plan, "Ada", "test"):
        pass
    world.stack.down()
    world.catalogue.vault.discard([backup.objects[-1].name])
    before = set(world.stack.directory.iterdir())
    with open_recovery(sources, into, plan, "Ada", "test") as run:
        postgres, application_data = map(run.restore, run.sources)
    assert "Nothing was changed" in postgres.text
    assert "left as it is" in application_data.text
    assert (set(world.stack.directory.iterdir()), (files / "newer").exists()) == (before, True)
    world.stack.up()
    assert world.execute("SELECT count(*) FROM entries") == [(5,)]
