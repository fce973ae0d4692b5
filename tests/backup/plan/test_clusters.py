"""The choice among several clusters in one vault."""

from datetime import UTC, datetime, timedelta

import pytest

from tiering.backup.plan.clusters import ArchivedCluster, ArchivedClusters
from tiering.errors import NotFound

NOON = datetime(2026, 11, 23, 12, tzinfo=UTC)


def at(minutes):
    return NOON + timedelta(minutes=minutes)


def clusters_of(other):
    """The primary, cluster 1, covers the minutes 100 to 200."""
    archived = [ArchivedCluster("1", 18, at(100), at(200)), ArchivedCluster("2", 15, *map(at, other))]
    return ArchivedClusters("postgresql/main", archived, "1")


@pytest.mark.parametrize(
    ("other", "state"),
    [
        ((0, 99), "former"),
        ((0, 150), "former"),
        ((199.9, 199.9), "stray"),
        ((150, 190), "stray"),
        ((150, 199), "unconfirmed"),
        ((0, 201), "unconfirmed"),
        ((300, 300), "unconfirmed"),
    ],
)
def test_latest_is_the_primary_or_is_refused(other, state):
    clusters = clusters_of(other)
    assert clusters.state_of(clusters.by_system_id("2")) == state
    if state == "unconfirmed":
        with pytest.raises(NotFound, match=r"(?s)cluster 2 \(PostgreSQL 15\) covers.*--cluster"):
            clusters.choose(None)
    else:
        assert clusters.choose(None).system_id == "1"


@pytest.mark.parametrize(
    ("other", "minute", "chosen", "for_production"),
    [
        ((0, 90), 50, "2", "2"),
        ((0, 90), 95, None, None),
        ((0, 150), 120, None, None),
        ((150, 190), 160, "1", "1"),
        ((150, 300), 160, None, None),
        ((300, 400), 350, "2", None),
        ((300, 400), 150, "1", "1"),
    ],
)
def test_a_time_selects_the_cluster_that_covers_it(other, minute, chosen, for_production):
    for must_be_confirmed, expected in ((False, chosen), (True, for_production)):
        if expected:
            assert clusters_of(other).choose(at(minute), must_be_confirmed=must_be_confirmed).system_id == expected
        else:
            with pytest.raises(NotFound, match="--cluster"):
                clusters_of(other).choose(at(minute), must_be_confirmed=must_be_confirmed)
