"""A check that skips what it has listed before finds the same gaps as one that lists the whole archive."""

from __future__ import annotations

import random

import bson
import pytest

from tests.support.directory_objects import DirectoryObjects
from tests.support.setups.postgres_backup import KEY
from tiering.backup.catalogue import Catalogue
from tiering.backup.mongo import oplog
from tiering.backup.mongo.ranges import merge_horizon
from tiering.backup.plan.wal import merge_spans
from tiering.backup.postgres.wal.merge import merge_small_ranges
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.model.backup import StoreName, lsn_number, lsn_text

WAL = (StoreName.POSTGRESQL, "main", "7")
OPLOG = (StoreName.MONGODB, "main", "one")
SEGMENT_BYTES = 4


def put_wal(catalogue, timeline, begins, size=SEGMENT_BYTES):
    return catalogue.put_log(*WAL, timeline, lsn_text(begins), lsn_text(begins + size), bytes(size))


def poll_spans(catalogue):
    def rewind(lsn):
        return lsn_text(lsn_number(lsn) // SEGMENT_BYTES * SEGMENT_BYTES)

    return merge_spans(catalogue.poll_covered_ranges(*WAL, (1, "0/0"), rewind))


@pytest.mark.slow
def test_gaps_open_and_close_around_long_runs_while_they_are_merged(tmp_path):
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)))
    for timeline, first in ((1, 8), (1, 816), (2, 8)):
        for begins in range(first, first + 800, SEGMENT_BYTES):
            put_wal(catalogue, timeline, begins)
    missing = [(2, lsn) for lsn in range(808, 816)]
    missing += [(1, lsn) for lsn in (*range(8), *range(808, 816), *range(1616, 1624))]
    dice = random.Random(1)
    dice.shuffle(missing)
    for timeline, lsn in missing:
        put_wal(catalogue, timeline, lsn, 1)
        if dice.random() < 0.1:  # as a backup or archive_command does
            put_wal(catalogue, timeline, lsn - lsn % SEGMENT_BYTES)
        if dice.random() < 0.5:
            merge_small_ranges(catalogue, *WAL[1:], SEGMENT_BYTES)
        assert poll_spans(catalogue) == merge_spans(catalogue.logs(*WAL))
    assert poll_spans(catalogue) == {1: [(0, 1624)], 2: [(8, 816)]}


def test_deleted_range_is_found_when_the_archive_is_listed_again(tmp_path):
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)), relist_seconds=0)
    names = [put_wal(catalogue, 1, begins) for begins in range(0, 800, SEGMENT_BYTES)]
    assert poll_spans(catalogue) == {1: [(0, 800)]}
    catalogue.vault.discard([names[1]])
    assert poll_spans(catalogue) == {1: [(0, 4), (8, 800)]}


def test_merging_the_oplog_between_two_checks_shows_no_gap(tmp_path):
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)))
    for minute in range(1, 400):
        ends = f"{60 * minute + 60},0"
        entry = bson.encode({"op": "n", "ts": bson.Timestamp(60 * minute, 0)})
        catalogue.put_log(*OPLOG, 0, f"{60 * minute},0", ends, entry)
        if minute > 270 and minute % 10 == 0:
            assert 10 <= oplog.merge_small_ranges(catalogue, *OPLOG[1:], 2, since=merge_horizon(ends)) < 60
            [run] = catalogue.poll_covered_ranges(*OPLOG, (0, "60,0"), merge_horizon)
            assert (run.begins, run.ends) == ("60,0", ends)


def test_a_single_range_of_the_oplog_is_not_merged(tmp_path):
    catalogue = Catalogue(Vault(DirectoryObjects(tmp_path), Keyring(KEY)))
    name = catalogue.put_log(*OPLOG, 0, "60,0", "120,0", bson.encode({"op": "n", "ts": bson.Timestamp(60, 0)}))
    assert oplog.merge_small_ranges(catalogue, *OPLOG[1:], 2) == 0
    assert [span.stored.name for span in catalogue.logs(*OPLOG)] == [name]
