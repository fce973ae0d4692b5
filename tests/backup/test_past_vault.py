"""The vault as of an earlier time equals a copy that was made then, whatever is stored or merged afterwards."""

import random
from base64 import b64encode
from datetime import UTC, datetime, timedelta

import bson
import pytest
from pydantic import SecretStr

from tests.support.wait import wait_until
from tiering.backup.catalogue import Catalogue, open_catalogue
from tiering.backup.mongo import oplog
from tiering.backup.past.vault import PastVault, measure_clock_offset
from tiering.backup.plan.cutoff import estimate_clock_offset, is_stored_by
from tiering.backup.postgres.wal.merge import merge_small_ranges
from tiering.backup.retention import expire_backups
from tiering.backup.vault.encrypted import Keyring, Vault
from tiering.errors import NotFound
from tiering.model.backup import BackupStrategy, StoreName, StoreStrategy
from tiering.model.recovery import round_up_to_second
from tiering.stores.objects.directory import BackupDirectory

PG = StoreName.POSTGRESQL
MONGO = StoreName.MONGODB
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


def opened(objects):
    return Catalogue(Vault(objects, Keyring(SecretStr(b64encode(bytes(range(32))).decode()))))


def after_noon(seconds):
    return NOON + timedelta(seconds=seconds)


def put_wal(catalogue, lsn):
    return catalogue.put_log(PG, "main", "7410", 1, f"0/{lsn:X}", f"0/{lsn + 1:X}", random.Random(lsn).randbytes(1))


def archive(catalogue, positions):
    for position in positions:
        put_wal(catalogue, position)
        entry = bson.encode({"op": "n", "ts": bson.Timestamp(100, position + 1)})
        catalogue.put_log(MONGO, "main", "one", 0, f"100,{position + 1}", f"100,{position + 2}", entry)


def read_archives(vault):
    ranges = [*Catalogue(vault).logs(PG, "main"), *Catalogue(vault).logs(MONGO, "main")]
    return [(span.stored.name, vault.read(span.stored.name)) for span in ranges]


@pytest.fixture
def directory(tmp_path):
    objects = BackupDirectory(tmp_path)
    objects.initialize()
    return objects


def test_later_uploads_and_merges_do_not_change_the_past(fresh_settings):
    catalogue = open_catalogue(fresh_settings)
    archive(catalogue, range(3))
    expected = read_archives(catalogue.vault)
    at = round_up_to_second(datetime.now(UTC))
    wait_until(lambda: datetime.now(UTC) > at, "the next second")
    opened_before = PastVault(catalogue.vault, at, measure_clock_offset(catalogue.vault))
    assert read_archives(opened_before) == expected

    for positions in (range(3, 5), range(5, 8)):
        archive(catalogue, positions)
        assert merge_small_ranges(catalogue, "main", "7410", positions.stop)
        assert oplog.merge_small_ranges(catalogue, "main", "one", 2)
        assert read_archives(opened_before) == expected
        assert read_archives(PastVault(catalogue.vault, at)) == expected

    catalogue.vault.discard([span.stored.name for span in catalogue.logs(PG, "main")])
    with pytest.raises(NotFound):
        read_archives(PastVault(catalogue.vault, at))


@pytest.mark.parametrize(
    ("stored_seconds", "clock_offset", "expected"),
    [
        pytest.param({0: -3, 1: 0, 2: -1}, 0, [0], id="an upload in flight ends the archive"),
        pytest.param({0: -3, 2: -1}, 0, [0, 2], id="a lost range is a gap"),
        pytest.param({0: -900, 1: 5, 2: -600}, 0, [0, 2], id="an old gap that was filled later is a gap"),
        pytest.param({0: -301, 1: -299}, -300, [0], id="a slow clock"),
        pytest.param({0: 299, 1: 301}, 300, [0], id="a fast clock"),
    ],
)
def test_ranges_count_by_when_they_were_stored(directory, stored_seconds, clock_offset, expected):
    catalogue = opened(directory)
    for lsn, seconds in stored_seconds.items():
        directory.set_modified_at(put_wal(catalogue, lsn), after_noon(seconds))
    past = Catalogue(PastVault(catalogue.vault, NOON, timedelta(seconds=clock_offset)))
    assert [span.begins for span in past.logs(PG, "main")] == [f"0/{lsn}" for lsn in expected]


@pytest.mark.parametrize(("stored", "cutoff", "is_held"), [(0, 0.9, False), (0, 1, True), (0.2, 0.3, True)])
def test_a_whole_second_may_mean_its_end(stored, cutoff, is_held):
    assert is_stored_by(after_noon(stored), after_noon(cutoff)) is is_held


@pytest.mark.parametrize(("stored", "offset"), [(0, 0), (0.6, 0), (300, 299.25), (-300, -300.75)])
def test_the_estimate_of_a_clock_errs_towards_an_earlier_cutoff(stored, offset):
    assert estimate_clock_offset(after_noon(0.5), after_noon(stored), after_noon(0.75)) == timedelta(seconds=offset)


@pytest.mark.parametrize(("days", "count"), [(6, 1), (8, 0)])
def test_the_record_of_a_merge_is_kept_for_the_pitr_window(directory, days, count):
    catalogue = opened(directory)
    archive(catalogue, range(2))
    merge_small_ranges(catalogue, "main", "7410", 2)
    strategy = BackupStrategy((StoreStrategy(PG, (), {}, timedelta(days=7)),))
    expire_backups(catalogue, strategy, datetime.now(UTC) + timedelta(days=days), "test", apply=True)
    assert len(list(catalogue.vault.list_objects("merged/"))) == count


def test_a_whole_segment_from_archive_command_does_not_change_the_past(directory):
    catalogue = opened(directory)
    for lsn in range(2):
        directory.set_modified_at(put_wal(catalogue, lsn), after_noon(-5))
    expected = read_archives(catalogue.vault)
    segment = catalogue.put_log(PG, "main", "7410", 1, "0/0", "0/4", b"".join(data for _, data in expected) + bytes(2))
    merge_small_ranges(catalogue, "main", "7410", 4)
    assert [span.stored.name for span in catalogue.logs(PG, "main")] == [segment]
    assert read_archives(PastVault(catalogue.vault, NOON)) == expected
