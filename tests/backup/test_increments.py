"""Incremental backups of tables that were truncated and grew again, from which PostgreSQL may omit blocks."""

from __future__ import annotations

import shutil
import struct
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import DATABASE, MEMORY, ArchivedPostgres, open_world
from tiering.backup.plan.wal import RecoveryTarget, TargetKind
from tiering.backup.stores.postgres.incremental import SentBlocks, regrown_blocks
from tiering.errors import CorruptCopy
from tiering.model.backup import HAS_ALL_BLOCKS, BackupKind
from tiering.stores.postgres.connection import fetch

PAGES = 131_072
LIMIT = True
BLOCK = False


@pytest.fixture
def world() -> Iterator[ArchivedPostgres]:
    """Use a file system that lists the newest file first, if available: there the server bug always occurs."""
    ground = Path(tempfile.mkdtemp(prefix="tiering-inc-", dir=MEMORY))
    ground.chmod(0o711)
    bucket = ground / "bucket"
    bucket.mkdir()
    with open_world(ground, DirectoryObjects(bucket)) as opened, opened.streaming():
        yield opened
    shutil.rmtree(ground, ignore_errors=True)


def fill(world: ArchivedPostgres, first: int, count: int) -> None:
    world.execute(
        "INSERT INTO shrinks SELECT n, repeat('x', 1000) FROM generate_series(%s, %s) n", first, count + first - 1
    )
    world.execute("CHECKPOINT")  # a checkpoint ends a WAL summary


@pytest.mark.slow
def test_truncated_and_regrown_table_is_restored_exactly(world: ArchivedPostgres) -> None:
    world.execute("CREATE TABLE shrinks (id int, filler text)")
    fill(world, 0, 700)
    full = world.backup()
    world.execute("DELETE FROM shrinks WHERE id >= 100")
    world.execute("VACUUM shrinks")
    world.execute("CHECKPOINT")
    fill(world, 1000, 300)
    taken = world.backup(BackupKind.INCREMENTAL)
    assert taken.parent_id in (None, full.backup_id)
    assert taken.parent_id is None or taken.facts[HAS_ALL_BLOCKS]
    with world.scratch.directory() as private:
        restored = world.restore(RecoveryTarget(TargetKind.LSN, None, taken.ends, inclusive=False), private / "data")
        assert restored.moment.links[-1] == taken
        with (
            world.scratch.start(restored.directory, "tiering") as server,
            closing(psycopg2.connect(server.url(DATABASE).get_secret_value())) as connection,
        ):
            rows = fetch(connection, "SELECT id FROM shrinks ORDER BY id")
    assert [row for (row,) in rows] == [*range(100), *range(1000, 1300)]


def test_ordinary_incremental_backup_is_checked_and_kept(world: ArchivedPostgres) -> None:
    full = world.backup()
    world.insert(0, 3)
    taken = world.backup(BackupKind.INCREMENTAL)
    assert (taken.parent_id, taken.facts[HAS_ALL_BLOCKS]) == (full.backup_id, True)


def incremental(length: int, *blocks: int) -> bytes:
    return struct.pack(f"<III{len(blocks)}I", 0xD3AE1F0D, len(blocks), length, *blocks) + b"pages"


def test_files_that_lack_a_block_are_reported() -> None:
    sent = SentBlocks()
    for name, data in {
        "base/5/INCREMENTAL.11": incremental(9, 1, 7, 8),
        "base/5/INCREMENTAL.12": incremental(9, 1),
        "base/5/INCREMENTAL.13.1": incremental(3, 0),
        "global/INCREMENTAL.14": incremental(2),
    }.items():
        for place in range(len(data)):  # one byte at a time
            sent.consume_bytes(name, memoryview(data[place : place + 1]))
    needed = {
        (5, 11): {7, 8, 9},  # the file has no block 9
        (5, 12): {1, 8},
        (5, 13): {PAGES, PAGES + 2},
        (0, 14): {1},
        (5, 15): {3},  # it was sent in full
    }
    assert list(sent.files_missing_blocks(needed, PAGES)) == [
        "base/5/INCREMENTAL.12", "base/5/INCREMENTAL.13.1", "global/INCREMENTAL.14",
    ]  # fmt: skip
    with pytest.raises(CorruptCopy, match="not an incremental file"):
        sent.consume_bytes("base/5/INCREMENTAL.16", memoryview(bytes(12)))


def test_only_blocks_since_the_last_truncation_count() -> None:
    rows = [(5, 1, 9, BLOCK), (5, 1, 6, LIMIT), (5, 1, 7, BLOCK), (5, 2, 4, BLOCK), (5, 1, 5, LIMIT), (5, 1, 8, BLOCK)]
    assert regrown_blocks(rows) == {(5, 1): {8}, (5, 2): {4}}
