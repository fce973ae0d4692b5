"""What is said of regions from what their stores said: who writes, who lags, who could take over."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import pytest

from tiering.backup.plan.heartbeat import first_beat, next_beat
from tiering.model.recovery import Beat
from tiering.model.regions import RegionPolicy, Role
from tiering.regions.plan.status import Seen, judge_regions, lag_of

NOW = datetime(2026, 12, 21, 12, tzinfo=UTC)
SECOND = timedelta(seconds=1)
POLICY = RegionPolicy("east", ("west",), "north")


def beats(count: int, every: timedelta = SECOND) -> list[Beat]:
    """A chain whose last beat is of NOW."""
    chain = [first_beat("c", NOW - (count - 1) * every)]
    while len(chain) < count:
        chain.append(next_beat(chain[-1], chain[-1].at + every))
    return chain


BEATS = beats(600)


def region(role: Role, ledger: Sequence[Beat], clock: datetime | None = NOW, problem: str = "") -> list[Seen]:
    return [
        Seen("postgresql/main", role, ledger[-60:], clock=clock, problem=problem),
        Seen("application_data/main", None, ledger[-60:]),
    ]


@pytest.mark.parametrize("behind", [1, 5, 59, 60, 200, 599])
def test_the_lag_is_the_age_of_the_oldest_beat_that_is_missing(behind: int) -> None:
    lag = lag_of(BEATS[:-behind][-60:], BEATS[-60:], NOW)
    assert lag is not None
    assert abs(lag - (behind - 1) * SECOND) <= SECOND


def test_a_store_with_a_beat_a_minute_lags_only_since_the_one_that_it_lacks() -> None:
    minutes = beats(30, timedelta(minutes=1))
    assert lag_of(minutes, minutes, NOW + 50 * SECOND) == timedelta(0)
    assert lag_of(minutes[:-1], minutes, NOW + 2 * SECOND) == 2 * SECOND


def test_all_is_well() -> None:
    picture = judge_regions(
        POLICY, {"east": region(Role.PRIMARY, BEATS), "west": region(Role.COPY, BEATS), "north": []}, NOW
    )
    assert (picture.primary, picture.problems) == ("east", ())
    assert picture.of("west").can_take_over
    assert picture.of("west").lag == timedelta(0)


def test_a_clock_an_hour_away_changes_nothing() -> None:
    seen = {"east": region(Role.PRIMARY, BEATS), "west": region(Role.COPY, BEATS[:-40]), "north": []}
    pictures = [judge_regions(POLICY, seen, NOW + timedelta(hours=hours)) for hours in (-1, 0, 1)]
    assert len({picture.problems for picture in pictures}) == 1
    assert "postgresql/main is 39 s behind" in pictures[0].problems[0]


def test_two_regions_that_write_are_told_before_anything_else() -> None:
    picture = judge_regions(
        POLICY, {"east": region(Role.PRIMARY, BEATS), "west": region(Role.PRIMARY, BEATS), "north": []}, NOW
    )
    assert picture.primary == ""
    assert picture.problems[0].startswith("east and west both take writes")


def test_of_a_lost_primary_the_lag_is_what_would_be_lost() -> None:
    silent = [Seen("postgresql/main", Role.SILENT, problem="no answer"), Seen("application_data/main", Role.SILENT)]
    picture = judge_regions(POLICY, {"east": silent, "west": region(Role.COPY, BEATS), "north": []}, NOW + 7 * SECOND)
    assert picture.primary == ""
    assert picture.of("west").lag == 7 * SECOND
    assert picture.of("west").can_take_over


def test_a_heart_that_stopped_is_no_proof_that_nobody_lags() -> None:
    seen = {"east": region(Role.PRIMARY, BEATS, NOW + 300 * SECOND), "west": region(Role.COPY, BEATS), "north": []}
    picture = judge_regions(POLICY, seen, NOW)
    assert picture.of("west").lag is None
    assert "tiering heartbeat" in picture.problems[0]


def test_who_cannot_take_over_says_why() -> None:
    seen = {
        "east": region(Role.PRIMARY, BEATS),
        "west": region(Role.COPY, BEATS, problem="its replay is paused"),
        "north": [],
    }
    picture = judge_regions(POLICY, seen, NOW)
    assert not picture.of("west").can_take_over
    assert picture.problems == ("west: postgresql/main: its replay is paused",)
    without = judge_regions(POLICY, seen | {"west": region(Role.COPY, BEATS)[:1]}, NOW)
    assert without.problems == ("west: it has no application_data",)
    assert judge_regions(POLICY, {"east": seen["east"]}, NOW).problems == (
        "west: nobody says where its stores are", "north: nobody says where its stores are",
    )  # fmt: skip
