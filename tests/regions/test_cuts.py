"""A sample of the campaign of cuts, and failovers that nobody orders."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.faults.regions.cuts import CUT, PAUSE, open_campaign
from tests.faults.regions.pair import execute
from tests.regions.world import LIFE, POLICY
from tests.wait import wait_until
from tiering.model.regions import Step
from tiering.regions.api.automatic import take_over_if_due
from tiering.regions.api.failover import open_candidate, open_failover
from tiering.regions.api.status import look

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)


@pytest.fixture(scope="module")
def campaign():
    with open_campaign(seed=20, life=timedelta(seconds=12)) as opened:
        yield opened


def test_two_failovers_in_a_row_leave_one_writer_and_count_what_is_lost(campaign):
    campaign.play(CUT, is_synchronous=False, fails_over=True)
    campaign.play(PAUSE, is_synchronous=True, fails_over=True)
    assert campaign.is_clean, campaign.counts
    assert campaign.counts["failovers"] == 2


def test_a_copy_whose_commits_would_wait_for_nobody_cannot_take_over(campaign):
    pair = campaign.pair
    failover, copy = open_failover(pair.settings, POLICY, pair.follower, print), pair.stacks[pair.follower]
    execute(copy, "ALTER SYSTEM SET synchronous_standby_names = 'gone'", "SELECT pg_reload_conf()")
    (refusal,) = wait_until(lambda: failover.plan().refusals)
    assert "its commits would wait for gone" in refusal
    execute(copy, "ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()")
    wait_until(lambda: not failover.plan().refusals)


def test_the_next_region_takes_over_by_itself_unless_it_is_behind(campaign):
    pair = campaign.pair

    def failover(lag=DAY, life=LIFE, tell=print):
        return open_failover(pair.settings, replace(POLICY, lag=lag), pair.follower, tell, life)

    def die(text):
        if text.startswith(f"{Step.FENCED}:"):
            raise InterruptedError

    failover().lease.take(pair.leader, datetime.now(UTC))
    assert take_over_if_due(pair.settings, failover(life=DAY)) == ""
    assert look(pair.settings, POLICY).primary == pair.leader
    pair.stacks[pair.leader].kill("postgres")
    assert "was behind" in wait_until(lambda: take_over_if_due(pair.settings, failover(lag=-DAY)))
    with pytest.raises(InterruptedError):
        take_over_if_due(pair.settings, failover(tell=die))
    assert look(pair.settings, POLICY).primary == ""
    assert take_over_if_due(pair.settings, failover()) == ""
    assert look(pair.settings, POLICY).primary == pair.follower


def test_a_clock_that_is_an_hour_behind_does_not_keep_a_region_from_taking_over(campaign):
    pair = campaign.pair
    pair.turn()
    pair.stacks[pair.leader].kill("postgres")
    failover = open_failover(pair.settings, POLICY, pair.follower, print, LIFE)
    with open_candidate(pair.settings, POLICY, pair.follower) as candidate:
        done = failover.run(failover.plan(), candidate, "the test", datetime.now(UTC) - timedelta(hours=1))
        assert candidate.ledgers[0].read(1)[0].chain == f"region-{done.epoch}", "the new chain is the newest"
