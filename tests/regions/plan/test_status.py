"""Evaluation of the replication status: the primary, lag, and which regions can take over."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import pytest

from tiering.backup.plan.heartbeat import first_beat, next_beat
from tiering.model.recovery import Beat
from tiering.model.regions import RegionPolicy, Role
from tiering.regions.plan.status import StoreObservation, evaluate_regions, replica_lag

NOW = datetime(2026, 12, 21, 12, tzinfo=UTC)
SECOND = timedelta(seconds=1)
POLICY = RegionPolicy("east", ("west",), "north")


def beats(count: int, every: timedelta = SECOND) -> list[Beat]:
    """Build a heartbeat chain that ends at NOW."""
    chain = [first_beat("c", NOW - (count - 1) * every)]
    while len(chain) < count:
        chain.append(next_beat(chain[-1], chain[-1].at + every))
    return chain


BEATS = beats(600)


def region(
    role: Role, ledger: Sequence[Beat], clock: datetime | None = NOW, problem: str = ""
) -> list[StoreObservation]:
    return [
        StoreObservation("postgresql/main", role, ledger[-60:], clock=clock, problem=problem),
        StoreObservation("application_data/main", None, ledger[-60:]),
    ]


@pytest.mark.parametrize("behind", [1, 5, 59, 60, 200, 599])
def test_lag_is_the_age_of_the_oldest_missing_heartbeat(behind: int) -> None:
    lag = replica_lag(BEATS[:-behind][-60:], BEATS[-60:], NOW)
    assert lag is not None
    assert abs(lag - (behind - 1) * SECOND) <= SECOND


def test_heartbeats_from_before_a_failover_do_not_count_as_lag() -> None:
    first = first_beat("after the failover", NOW + 900 * SECOND)
    second = next_beat(first, first.at + SECOND)
    assert replica_lag([*BEATS[-9:], first], [*BEATS[-9:], first, second], second.at + SECOND) == SECOND


def test_heartbeat_interval_does_not_count_as_lag() -> None:
    minutes = beats(30, timedelta(minutes=1))
    assert replica_lag(minutes, minutes, NOW + 50 * SECOND) == timedelta(0)
    assert replica_lag(minutes[:-1], minutes, NOW + 2 * SECOND) == 2 * SECOND


def test_healthy_regions_have_no_problems() -> None:
    picture = evaluate_regions(
        POLICY, {"east": region(Role.PRIMARY, BEATS), "west": region(Role.COPY, BEATS), "north": []}, NOW
    )
    assert (picture.primary, picture.problems) == ("east", ())
    assert picture.of("west").can_take_over
    assert picture.of("west").lag == timedelta(0)


def test_clock_skew_does_not_change_the_status() -> None:
    seen = {"east": region(Role.PRIMARY, BEATS), "west": region(Role.COPY, BEATS[:-40]), "north": []}
    pictures = [evaluate_regions(POLICY, seen, NOW + timedelta(hours=hours)) for hours in (-1, 0, 1)]
    assert len({picture.problems for picture in pictures}) == 1
    assert "postgresql/main is 39 s behind" in pictures[0].problems[0]


def test_split_brain_is_reported_first() -> None:
    picture = evaluate_regions(
        POLICY, {"east": region(Role.PRIMARY, BEATS), "west": region(Role.PRIMARY, BEATS), "north": []}, NOW
    )
    assert picture.primary == ""
    assert picture.problems[0].startswith("east and west both accept writes")


def test_lag_behind_a_lost_primary_is_the_data_loss() -> None:
    silent = [
        StoreObservation("postgresql/main", Role.SILENT, problem="no answer"),
        StoreObservation("application_data/main", Role.SILENT),
    ]
    picture = evaluate_regions(
        POLICY, {"east": silent, "west": region(Role.COPY, BEATS), "north": []}, NOW + 7 * SECOND
    )
    assert picture.primary == ""
    assert picture.of("west").lag == 7 * SECOND
    assert picture.of("west").can_take_over


def test_stale_heartbeat_does_not_hide_lag() -> None:
    seen = {"east": region(Role.PRIMARY, BEATS, NOW + 300 * SECOND), "west": region(Role.COPY, BEATS), "north": []}
    picture = evaluate_regions(POLICY, seen, NOW)
    assert picture.of("west").lag is None
    assert "tiering heartbeat" in picture.problems[0]


def test_status_explains_why_a_region_cannot_take_over() -> None:
    seen = {
        "east": region(Role.PRIMARY, BEATS),
        "west": region(Role.COPY, BEATS, problem="its replay is paused"),
        "north": [],
    }
    picture = evaluate_regions(POLICY, seen, NOW)
    assert not picture.of("west").can_take_over
    assert picture.problems == ("west: postgresql/main: its replay is paused",)
    without = evaluate_regions(POLICY, seen | {"west": region(Role.COPY, BEATS)[:1]}, NOW)
    assert without.problems == ("west: it has no application_data",)
    assert evaluate_regions(POLICY, {"east": seen["east"]}, NOW).problems == (
        "west: its stores are not configured", "north: its stores are not configured",
    )  # fmt: skip
