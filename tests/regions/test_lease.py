"""The lease of regions: one primary an epoch, whatever clocks, pauses, lost answers and a lost witness do."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.stores.faulty_proxy import Fault, FaultyProxy
from tests.stores.objects.directory import DirectoryObjects
from tests.wait import wait_until
from tiering import errors
from tiering.backup.lease import take as take_backup_lease
from tiering.regions.lease import RegionLease, Tenure
from tiering.regions.stores.witness import PlainRecords
from tiering.settings import Settings
from tiering.stores.epochs import CLOSED, HELD, Records
from tiering.stores.objects.s3 import S3Objects

NOW = datetime(2026, 12, 21, 2, tzinfo=UTC)
EAST, WEST, NORTH = "us-east-1", "us-west-2", "eu-north-1"
SHORT = timedelta(seconds=2)


@pytest.fixture
def lease(tmp_path: Path) -> RegionLease:
    """Three regions and a witness in directories; a life that no busy machine outlasts."""
    places = {name: PlainRecords(DirectoryObjects(tmp_path / name)) for name in (EAST, WEST, NORTH)}
    return RegionLease(PlainRecords(DirectoryObjects(tmp_path / "witness")), places, timedelta(hours=1))


@pytest.fixture
def witness(fresh_settings: Settings) -> Iterator[tuple[FaultyProxy, PlainRecords]]:
    """A witness on a real S3 server, behind a line that can be broken."""
    proxy = FaultyProxy(fresh_settings.s3_url)
    keys = fresh_settings.s3_access_key, fresh_settings.s3_secret_key
    yield proxy, PlainRecords(S3Objects(proxy.url, fresh_settings.backup_bucket, *keys, timeout_seconds=2))
    proxy.close()


def away(tmp_path: Path) -> Records:
    """Make records of a bucket that nobody can reach: a file stands where its folder should be."""
    (tmp_path / "away").write_text("")
    return PlainRecords(DirectoryObjects(tmp_path / "away"))


def hand_over(lease: RegionLease, tenure: Tenure, to: str) -> Tenure:
    lease.end(tenure, to)
    lease.say_fenced(tenure)
    return lease.take(to, NOW)


def test_the_next_region_gets_the_next_number_once_the_last_one_is_fenced(lease: RegionLease) -> None:
    assert lease.look() is None
    first = lease.take(EAST, NOW)
    assert (first.epoch, lease.take(EAST, NOW + timedelta(hours=1)).token) == (1, first.token)
    with pytest.raises(errors.LeaseHeld, match=f"{EAST} is the primary since 2026-12-21 02:00Z, epoch 1"):
        lease.take(WEST, NOW)
    lease.end(first, WEST)
    with pytest.raises(errors.LeaseHeld, match="epoch 1 is over"):
        lease.renew(first)
    with pytest.raises(errors.LeaseHeld, match="may be for 3[56]"):
        lease.take(WEST, NOW)  # a paused holder may still write
    lease.say_fenced(first)
    second = lease.take(WEST, NOW)
    assert (second.epoch, second.region) == (2, WEST)
    with pytest.raises(errors.LeaseHeld):
        lease.renew(first)
    assert lease.renew(second)
    third = hand_over(lease, second, EAST)
    assert (third.epoch, third.region, third.token != first.token) == (3, EAST, True)
    with pytest.raises(errors.LeaseHeld):
        lease.renew(first)  # the same region, woken up with the right of long ago


def test_who_is_silent_is_waited_for_by_the_bucket_s_clock_alone(lease: RegionLease) -> None:
    lease = replace(lease, life=SHORT)
    first = lease.take(EAST, NOW + timedelta(hours=1))  # the clocks of the two are an hour apart, both ways
    lease.renew(first)
    lease.end(first, WEST)
    with pytest.raises(errors.LeaseHeld):
        lease.take(WEST, NOW - timedelta(hours=1))
    assert not _is_free(replace(lease, life=timedelta(hours=1)), WEST)
    wait_until(lambda: _is_free(lease, WEST))
    found = lease.look()
    assert found is not None
    assert (found.epoch, found.region, found.is_ended) == (2, WEST, False)


def _is_free(lease: RegionLease, region: str) -> bool:
    try:
        lease.take(region, NOW)
        return True
    except errors.LeaseHeld:
        return False


def test_nobody_is_let_in_who_has_not_ended_the_epoch_however_long_it_is_silent(lease: RegionLease) -> None:
    lease = replace(lease, life=timedelta(0))
    first = lease.take(EAST, NOW)
    assert not _is_free(lease, WEST)
    assert lease.renew(first)


def test_of_many_takers_at_once_one_gets_the_epoch(
    lease: RegionLease, witness: tuple[FaultyProxy, PlainRecords], tmp_path: Path
) -> None:
    for attempt, records in enumerate((lease.witness, witness[1])):
        regions = [f"region-{number}" for number in range(8)]
        own = {name: PlainRecords(DirectoryObjects(tmp_path / f"{attempt}/{name}")) for name in (EAST, *regions)}
        contested = RegionLease(records, own, lease.life)
        first = contested.take(EAST, NOW)
        contested.end(first, EAST)
        contested.say_fenced(first)
        start, won = threading.Barrier(len(regions)), []

        def contend(
            region: str, lease: RegionLease = contested, start: threading.Barrier = start, won: list[Tenure] = won
        ) -> None:
            start.wait()
            try:
                won.append(lease.take(region, NOW))
            except errors.LeaseHeld:
                return

        threads = [threading.Thread(target=contend, args=(region,)) for region in regions]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        [winner] = won
        found = contested.look()
        assert found is not None
        assert (found.epoch, found.region, found.token) == (2, winner.region, winner.token)


def test_without_the_witness_the_primary_goes_on_while_every_other_region_says_no(
    lease: RegionLease, tmp_path: Path
) -> None:
    first = lease.take(EAST, NOW)
    cut = replace(lease, witness=away(tmp_path))
    assert not cut.renew(first)
    with pytest.raises(errors.TieringError):
        cut.take(WEST, NOW)
    with pytest.raises(errors.TieringError):
        cut.end(first, WEST)
    assert not cut.renew(first), "who cannot take over has taken nothing away"
    silent = replace(cut, buckets={**lease.buckets, NORTH: cut.witness})
    with pytest.raises(errors.StoreUnavailable, match=f"the witness does not answer .*, nor does {NORTH}"):
        silent.renew(first)
    with pytest.raises(errors.TieringError):
        replace(cut, buckets={EAST: lease.buckets[EAST]}).renew(first)


def test_who_sees_the_witness_waits_for_a_primary_that_does_not(lease: RegionLease, tmp_path: Path) -> None:
    """The line between the primary and the witness is cut, and only that."""
    lease = replace(lease, life=SHORT)
    first = lease.take(EAST, NOW)
    cut = replace(lease, witness=away(tmp_path))
    wait_until(lambda: (found := lease.look()) and found.silent_for > SHORT)
    assert not cut.renew(first)
    lease.end(first, WEST)
    patient = replace(lease, life=timedelta(hours=1))
    assert not _is_free(patient, WEST), "its sign of life in the other region counts"
    with pytest.raises(errors.LeaseHeld):
        cut.renew(first)
    wait_until(lambda: _is_free(lease, WEST))


def test_a_witness_that_lost_its_records_names_no_second_primary(lease: RegionLease, tmp_path: Path) -> None:
    first = hand_over(lease, lease.take(EAST, NOW), WEST)
    lease.tell_others(first)
    emptied = replace(lease, witness=PlainRecords(DirectoryObjects(tmp_path / "new")))
    with pytest.raises(errors.VerificationError, match="no record of epoch 2"):
        emptied.take(EAST, NOW)
    assert not emptied.renew(first)
    found = emptied.look()
    assert found is not None
    assert (found.epoch, found.region, found.token) == (2, WEST, first.token)
    assert emptied.renew(first), "it was written again"


@pytest.mark.slow
def test_lost_answers_and_cut_lines_change_nothing(
    lease: RegionLease, witness: tuple[FaultyProxy, PlainRecords]
) -> None:
    proxy, records = witness
    lease = replace(lease, witness=records)

    def insist(*steps: Callable[[], object]) -> None:
        """Lose the answer to each request in turn, and say it again as a person would."""
        for step in steps:
            for number in range(2):
                with proxy.fault(Fault("down", after_bytes=number * 200, times=1)), suppress(errors.TransientError):
                    step()
            step()

    insist(lambda: lease.take(EAST, NOW))
    first = lease.look()
    assert first is not None
    assert (first.epoch, first.region) == (1, EAST)
    insist(lambda: lease.renew(first), lambda: lease.end(first, WEST), lambda: lease.say_fenced(first))
    with proxy.fault(Fault("up")):
        with pytest.raises(errors.TransientError):
            lease.take(WEST, NOW)
        with pytest.raises(errors.TransientError):
            lease.look()
    insist(lambda: lease.take(WEST, NOW))
    last = lease.look()
    assert last is not None
    assert (last.epoch, last.region) == (2, WEST)


def test_a_region_that_is_not_in_the_policy_file_is_refused(lease: RegionLease) -> None:
    with pytest.raises(errors.BadArgument, match=r"no such region\. HINT: The policy file has us-east-1, us-west-2"):
        lease.take("mars", NOW)
    assert lease.look() is None


def test_leases_of_backups_that_an_earlier_version_took_still_count(lease: RegionLease) -> None:
    """Their names and records, as commit 7ade208 wrote them."""
    place = "lease/postgresql/main/0000000007/"
    held = b'{"owner": "full backup", "since": "2026-12-21T01:00:00+00:00", "token": "00ff"}'
    lease.witness.put(place + HELD, held)
    lease.witness.put(f"{place}beat-{0:010d}", b"")
    take = take_backup_lease(lease.witness, "postgresql/main", "the next", NOW, timedelta(hours=1))
    with pytest.raises(errors.LeaseHeld, match=r"full backup is at it since 2026-12-21T01:00:00"):
        take.__enter__()
    lease.witness.put(place + CLOSED, b'{"token": "00ff"}')
    with take_backup_lease(lease.witness, "postgresql/main", "the next", NOW, timedelta(hours=1)) as taken:
        assert taken.epoch == 8
