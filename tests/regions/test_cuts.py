"""A sample of the network partition campaign, and automatic failover."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.suites.faults.regions.cuts import CUT, PAUSE, open_campaign
from tests.suites.faults.regions.pair import execute
from tests.support.setups.two_regions import LIFE, POLICY
from tests.support.wait import wait_until
from tiering.model.regions import Step
from tiering.regions.candidate import open_candidate
from tiering.regions.failover import open_failover
from tiering.regions.guard import take_over_if_due
from tiering.regions.status import collect_status

DAY = timedelta(days=1)


@pytest.fixture(scope="module")
def campaign():
    with open_campaign(seed=20, life=timedelta(seconds=12)) as opened:
        yield opened


@pytest.mark.slow
def test_two_failovers_in_a_row_leave_one_writer_and_count_what_is_lost(campaign):
    campaign.play(CUT, is_synchronous=False, fails_over=True)
    campaign.play(PAUSE, is_synchronous=True, fails_over=True)
    assert campaign.is_clean, campaign.counts
    assert campaign.counts["failovers"] == 2


@pytest.mark.slow
def test_standby_that_requires_a_missing_synchronous_replica_cannot_take_over(campaign):
    pair = campaign.pair
    failover = open_failover(pair.settings, POLICY, pair.follower, print)
    copy = pair.stacks[pair.follower]
    execute(copy, "ALTER SYSTEM SET synchronous_standby_names = 'gone'", "SELECT pg_reload_conf()")
    (refusal,) = wait_until(lambda: failover.plan().refusals)
    assert "commits would wait for gone" in refusal
    execute(copy, "ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()")
    wait_until(lambda: not failover.plan().refusals)


def assert_returning_primary_is_kept(pair, failover):
    """The primary renews its expired lease while the standby's guard is planning the failover."""
    lease = failover.lease
    renewals = []
    failover.report = lambda _: renewals.append(lease.renew(lease.current_tenure()))
    wait_until(lambda: lease.current_tenure().silent_for >= lease.ttl, "the lease's expiry")
    assert take_over_if_due(pair.settings, failover) == ""
    assert (renewals, lease.primary()) == ([True], pair.leader)
    wait_until(lambda: lease.current_tenure().silent_for >= LIFE, "the end of the renewal")


@pytest.mark.slow
def test_automatic_failover_runs_unless_the_replica_is_behind(campaign):
    pair = campaign.pair

    def failover(lag=DAY, ttl=LIFE, report=print):
        return open_failover(pair.settings, replace(POLICY, lag=lag), pair.follower, report, ttl)

    def die(text):
        if text.startswith(f"{Step.FENCED}:"):
            raise InterruptedError

    failover().lease.take(pair.leader, datetime.now(UTC))
    assert take_over_if_due(pair.settings, failover(ttl=DAY)) == ""
    assert collect_status(pair.settings, POLICY).primary == pair.leader
    pair.stacks[pair.leader].kill("postgres")
    assert "was behind" in wait_until(lambda: take_over_if_due(pair.settings, failover(lag=-DAY)))
    assert_returning_primary_is_kept(pair, failover(ttl=timedelta(seconds=10)))
    with pytest.raises(InterruptedError):
        take_over_if_due(pair.settings, failover(report=die))
    assert collect_status(pair.settings, POLICY).primary == ""
    assert take_over_if_due(pair.settings, failover()) == ""
    assert collect_status(pair.settings, POLICY).primary == pair.follower
    pair.turn()


def test_clock_skew_does_not_prevent_a_failover(campaign):
    pair = campaign.pair
    pair.stacks[pair.leader].kill("postgres")
    failover = open_failover(pair.settings, POLICY, pair.follower, print, LIFE)
    with open_candidate(pair.settings, POLICY, pair.follower) as candidate:
        done = failover.run(failover.plan(), candidate, "the test", datetime.now(UTC) - timedelta(hours=1))
        assert candidate.ledgers[0].read(1)[0].chain == f"region-{done.epoch}", "the new chain is the newest"
