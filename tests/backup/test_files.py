"""Directory snapshots restore exactly, deduplicate their chunks, and never write outside the destination."""

from __future__ import annotations

import os
import random
import threading
from base64 import b64encode
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

from tests.support.directory_objects import DirectoryObjects
from tiering import errors
from tiering.backup import retention as sweep_backups
from tiering.backup.catalogue import Catalogue
from tiering.backup.clock import ClockRecords
from tiering.backup.files import restore as restore_files
from tiering.backup.files import take as backup_files
from tiering.backup.files.backups import ApplicationDataBackups
from tiering.backup.files.take import SnapshotSources
from tiering.backup.interface import RestoreRequest
from tiering.backup.listing import read_chunks
from tiering.backup.stores.file_tree import FILE, LINK, TreeNode, TreeWriter
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import Backup, BackupKind, BackupSchedule, BackupState, BackupStrategy, StoreName
from tiering.model.backup import StoreStrategy as Strategy

SEED = 20261123
NOW = datetime(2026, 11, 23, 1, tzinfo=UTC)
FILES = StoreName.APPLICATION_DATA


@pytest.fixture
def catalogue(tmp_path: Path) -> Catalogue:
    key = SecretStr(b64encode(b"k" * 32).decode())
    return Catalogue(Vault(DirectoryObjects(tmp_path / "bucket"), Keyring(key)))


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Small files, a large one, odd names, links, permissions."""
    print(f"seed {SEED}")
    dice = random.Random(SEED)
    root = tmp_path / "data"
    (root / "charts" / "empty").mkdir(parents=True)
    for number in range(300):
        (root / "charts" / f"{number:03d}.png").write_bytes(dice.randbytes(dice.randrange(4000)))
    (root / "history.db").write_bytes(dice.randbytes(12 << 20))
    (root / "nothing").write_bytes(b"")
    (root / os.fsdecode(b"odd \xff\n name")).write_bytes(b"odd")
    (root / "charts" / "000.png").chmod(0o750)
    os.utime(root / "charts" / "001.png", ns=(1, 1_600_000_000_123_456_789))
    (root / "latest").symlink_to("charts/000.png")
    (root / "charts" / "up").symlink_to("../history.db")
    (root / "outside").symlink_to("/etc/passwd")
    os.mkfifo(root / "pipe")
    return root


def take(catalogue: Catalogue, root: Path, now: datetime = NOW, **options: Any) -> Backup:
    found = backup_files.take_snapshot(catalogue, FILES, SnapshotSources({"": root}), now, **options)
    assert found is not None
    return found


def looks(root: Path) -> dict[str, tuple[object, ...]]:
    found: dict[str, tuple[object, ...]] = {}
    for path in root.rglob("*"):
        facts = path.lstat()
        is_link = path.is_symlink()
        held = os.readlink(path) if is_link else path.read_bytes() if path.is_file() else b""
        if not path.is_fifo():
            found[str(path.relative_to(root))] = (facts.st_mode, facts.st_mtime_ns, held)
    return found


def test_tree_is_restored_unchanged_and_proven(catalogue: Catalogue, tree: Path, tmp_path: Path) -> None:
    backup = take(catalogue, tree)
    assert backup.facts["skipped"] == 1
    assert ApplicationDataBackups(catalogue).verify(backup, NOW)["bytes"] == backup.size_bytes
    assert ApplicationDataBackups(catalogue).prove(backup, NOW)["files"] == backup.facts["files"] == 303
    assert catalogue.entry(backup.backup_id).state is BackupState.PROVEN
    done = restore_files.restore_snapshot(catalogue.vault, backup, tmp_path / "there")
    assert done.left_out == ("outside",)
    expected = looks(tree)
    del expected["outside"]
    assert looks(tmp_path / "there") == expected
    assert restore_files.restore_snapshot(catalogue.vault, backup, tmp_path / "all", outside_links=True).left_out == ()
    assert os.readlink(tmp_path / "all" / "outside") == "/etc/passwd"
    with pytest.raises(errors.AlreadyExists, match="not empty"):
        restore_files.restore_snapshot(catalogue.vault, backup, tmp_path / "there")


@pytest.mark.parametrize(("marker", "lock"), [("WiredTiger", "mongod.lock"), ("PG_VERSION", "postmaster.pid")])
def test_the_directory_of_a_running_database_is_left_out_and_named(catalogue, tmp_path, marker, lock) -> None:
    root = tmp_path / "data"
    for directory, process_id in (("server", "4711\n"), ("copy of a stopped server", "")):
        (root / directory / "journal").mkdir(parents=True)
        for name, text in {marker: "1", lock: process_id, "journal/1": "changes"}.items():
            (root / directory / name).write_text(text)
    backup = take(catalogue, root)
    assert backup.facts.get("left_out") == [
        "the directories of running databases, which need their own backup (server)"
    ]
    assert ApplicationDataBackups(catalogue).prove(backup, NOW)["files"] == 3
    restore_files.restore_snapshot(catalogue.vault, backup, tmp_path / "there")
    assert os.listdir(tmp_path / "there") == ["copy of a stopped server"]


@pytest.mark.slow
def test_chunks_are_deduplicated_and_their_names_reveal_nothing(
    catalogue: Catalogue, tree: Path, tmp_path: Path
) -> None:
    first = take(catalogue, tree)
    again = take(catalogue, tree, NOW + timedelta(days=1))
    assert again.facts["new_bytes"] == 0
    history = tree / "history.db"
    body = history.read_bytes()
    history.write_bytes(body[: 5 << 20] + b"inserted" + body[5 << 20 :])
    (tree / "copy.db").write_bytes(body)
    later = take(catalogue, tree, NOW + timedelta(days=2))
    share = int(str(later.facts["new_bytes"])) / later.size_bytes
    print(f"stored anew: {first.facts['new_bytes']} of {first.size_bytes}, 0 of {again.size_bytes}, {share:.1%} after")
    assert share < 0.4
    names = [stat.key for stat in catalogue.vault.list_objects("")]
    assert not any("chart" in name or "history" in name for name in names)
    other = Catalogue(Vault(DirectoryObjects(tmp_path / "o"), Keyring(SecretStr(b64encode(b"o" * 32).decode()))))
    chunks = {stored.name for stored in read_chunks(other.vault, take(other, tree))} & set(names)
    assert not chunks  # names depend on the key, so knowing the contents does not reveal that they are stored


def test_configuration_is_backed_up_only_when_changed(catalogue: Catalogue, tmp_path: Path) -> None:
    file = tmp_path / "policies.yaml"
    file.write_text("a: 1\n")

    def look(minute: int) -> Backup | None:
        sources = SnapshotSources({"deployments/policies.yaml": file}, {"servers/redis.conf": b"maxmemory 1\n"})
        now = NOW + timedelta(minutes=minute)
        return backup_files.backup_if_changed(catalogue, StoreName.CONFIGURATION, sources, now)

    first = look(0)
    assert first is not None
    assert look(5) is None
    os.utime(file)
    assert look(10) is None
    file.write_text("a: 2\n")
    second = look(15)
    assert second is not None
    for backup, text in ((first, "a: 1\n"), (second, "a: 2\n")):
        into = tmp_path / backup.backup_id
        restore_files.restore_snapshot(catalogue.vault, backup, into)
        assert (into / "deployments" / "policies.yaml").read_text() == text
        assert (into / "servers" / "redis.conf").read_bytes() == b"maxmemory 1\n"
        ApplicationDataBackups(catalogue).prove(backup, NOW)


@pytest.mark.slow
def test_changing_file_is_read_again_or_reported_as_torn(catalogue: Catalogue, tree: Path) -> None:
    target = tree / "history.db"
    body = target.read_bytes()

    def once(_: int, path: str) -> None:
        if path == "history.db" and target.stat().st_size == len(body):
            target.write_bytes(body[: 6 << 20])

    backup = take(catalogue, tree, progress=once)
    assert backup.facts["torn"] == []
    assert ApplicationDataBackups(catalogue).prove(backup, NOW)["files"] == 303
    listed = {one.node.path: one.node for one in backup_files.read_snapshot_listing(catalogue.vault, backup)[1]}
    assert listed["history.db"].size == 6 << 20

    stop = threading.Event()

    def always() -> None:
        with target.open("ab") as file:
            while not stop.is_set():
                file.write(b"x")
                file.flush()

    writer = threading.Thread(target=always)
    writer.start()
    try:
        backup = take(catalogue, tree, NOW + timedelta(days=1))
        assert backup.facts["torn"] == ["history.db"]
    finally:
        stop.set()
        writer.join()
    ApplicationDataBackups(catalogue).prove(backup, NOW + timedelta(days=1))
    assert len(catalogue.entries()) == 2


def test_nothing_is_written_outside_of_the_directory(tmp_path: Path) -> None:
    plain = TreeNode("a", FILE, 0o600, 0, 0, 0)
    for path in ("../a", "/a", "a/../../b", "a//b", "", "x/y", "a\0b", "."):
        with TreeWriter(tmp_path / "into") as writer:
            writer.add(TreeNode("", "dir", 0o700, 0, 0, 0))
            with pytest.raises(errors.CorruptCopy, match="not a valid path"):
                writer.add(replace(plain, path=path))
    with TreeWriter(tmp_path / "through") as writer:
        writer.add(TreeNode("", "dir", 0o700, 0, 0, 0))
        writer.add(TreeNode("link", LINK, 0o777, 0, 0, 0, target=str(tmp_path)))
        with pytest.raises(errors.CorruptCopy, match="not a valid path"):
            writer.add(replace(plain, path="link/a"))
        with pytest.raises(errors.CorruptCopy, match="not a valid path"):
            writer.add(replace(plain, path="link"))
        for number, target in enumerate(("..", "a/../..", "d/..", "/", "../through/a")):
            writer.add(TreeNode(f"bad{number}", LINK, 0o777, 0, 0, 0, target=target))
        writer.add(TreeNode("d", "dir", 0o700, 0, 0, 0))
        writer.add(TreeNode("d/good", LINK, 0o777, 0, 0, 0, target="../d/x"))
        # A directory is replaced by a symbolic link during the restore.
        writer.add(TreeNode("e", "dir", 0o700, 0, 0, 0))
        (tmp_path / "through" / "e").rmdir()
        (tmp_path / "through" / "e").symlink_to(tmp_path)
        with pytest.raises(errors.PermanentError):
            writer.add(replace(plain, path="e/a"))
        (tmp_path / "through" / "e").unlink()
        (tmp_path / "through" / "e").mkdir()
        assert writer.finish(outside_links=False) == ["link", *(f"bad{number}" for number in range(5))]
    assert not (tmp_path / "a").exists()
    assert os.readlink(tmp_path / "through" / "d" / "good") == "../d/x"


@pytest.mark.slow
def test_corrupt_chunk_is_detected_and_stored_again(catalogue: Catalogue, tree: Path, tmp_path: Path) -> None:
    first = take(catalogue, tree)
    victim = tmp_path / "bucket" / read_chunks(catalogue.vault, first)[-2].name
    body = bytearray(victim.read_bytes())
    body[len(body) // 2] ^= 1
    victim.write_bytes(body)
    with pytest.raises(errors.CorruptCopy, match="1 of"):
        ApplicationDataBackups(catalogue).verify(first, NOW)
    with pytest.raises(errors.CorruptCopy):
        ApplicationDataBackups(catalogue).prove(first, NOW + timedelta(minutes=1))
    assert catalogue.entry(first.backup_id).state is BackupState.FAILED
    second = take(catalogue, tree, NOW + timedelta(hours=1))
    assert 0 < int(str(second.facts["new_bytes"])) < second.size_bytes / 4
    ApplicationDataBackups(catalogue).verify(second, NOW)
    assert ApplicationDataBackups(catalogue).prove(second, NOW)["files"] == 303


@pytest.mark.slow
def test_chunks_are_deleted_with_the_last_backup_that_references_them(catalogue: Catalogue, tree: Path) -> None:
    strategy = BackupStrategy(
        (Strategy(FILES, (BackupSchedule(BackupKind.FULL, (NOW.time(),)),), {BackupKind.FULL: timedelta(days=90)}),)
    )
    real = datetime.now(UTC)
    old = take(catalogue, tree, real)
    ApplicationDataBackups(catalogue).prove(old, real)
    (tree / "history.db").write_bytes(random.Random(1).randbytes(3 << 20))
    recent = [take(catalogue, tree, real + timedelta(days=day)) for day in (100, 101)]
    for backup in recent:
        ApplicationDataBackups(catalogue).prove(backup, backup.began_at)
    before = {stat.key for stat in catalogue.vault.list_objects("chunks/")}
    later = real + timedelta(days=102)
    ClockRecords(catalogue.vault, FILES, "main").record_expiry(later)  # an earlier run has left the long interval
    dry = sweep_backups.expire_backups(catalogue, strategy, later, "test")
    assert [one.entry.backup.backup_id for one in dry[0].plan.removed] == [old.backup_id]
    with_clock = sweep_backups.expire_backups(catalogue, strategy, later, "test", apply=True)
    assert "clock" in with_clock[0].skipped  # no machine's clock runs months ahead of the bucket's
    doomed = {name for name in dry[0].leftovers if name.startswith("chunks/")}
    in_use = {stored.name for backup in recent for stored in read_chunks(catalogue.vault, backup)}
    assert doomed == before - in_use
    assert doomed


def test_snapshot_dated_in_the_future_is_not_the_latest(catalogue: Catalogue, tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    sources = SnapshotSources({"": data})
    now = datetime.now(UTC)
    (data / "note").write_text("taken with a wrong clock")
    future = backup_files.take_snapshot(catalogue, FILES, sources, now + timedelta(days=400))
    backups = ApplicationDataBackups(catalogue)
    assert backups.newest_entry().backup.backup_id == future.backup_id  # there is no other
    (data / "note").write_text("taken later")
    backup_files.take_snapshot(catalogue, FILES, sources, now)

    backups.restore(RestoreRequest("latest", str(tmp_path / "restored"), now))

    assert (tmp_path / "restored" / "note").read_text() == "taken later"
    assert backups.window().ends == now
    assert backup_files.backup_if_changed(catalogue, FILES, sources, now) is None


def test_recovery_replaces_a_directory_only_when_the_restore_is_complete(catalogue: Catalogue, tmp_path: Path) -> None:
    root = tmp_path / "site" / "data"
    backups = ApplicationDataBackups(catalogue)
    root.mkdir(parents=True)
    (root / "report").write_text("first")
    backup = take(catalogue, root)
    at_backup = looks(root)
    for text in ("second", "third"):
        (root / "report").write_text(text)
        before = looks(root)
        previous = backups.recover(NOW, str(root), is_approved=True).previous_contents
        assert previous is not None
        assert (looks(root), looks(previous)) == (at_backup, before)
    before = looks(root.parent)
    catalogue.vault.discard([read_chunks(catalogue.vault, backup)[-1].name])
    with pytest.raises(errors.NotFound, match="Nothing was changed"):
        backups.recover(NOW, str(root), is_approved=True)
    assert looks(root.parent) == before
