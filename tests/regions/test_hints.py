"""The hints of a failover, followed as printed. Every acknowledged write must be in the region that is the primary."""

import re
import shlex

import pytest

from tests.faults.regions.pair import Documents, Rows, Writer
from tests.hints.following import printed_command, refusal_of
from tests.regions.test_stranding import abort, failover, pair, require_only_the_leader_writes, run  # noqa: F401
from tests.support.setups.installation import Installation
from tiering import errors
from tiering.model.regions import Step
from tiering.regions.failover import run_switch
from tiering.settings import load_settings

# ruff: noqa: F811
pytestmark = pytest.mark.slow


def approve(site, words):
    """Run a command, and then again with the approval that it asks for."""
    refusal = " ".join(refusal_of(site, *words).split())
    [approval] = re.findall(r"Add (--approve NAME --confirm '.*?')", refusal)
    return site.ok(*words, *shlex.split(approval.replace("NAME", "Grace")))


def start_writers(pair):
    writers = [Writer(store(pair.stacks[pair.leader])) for store in (Rows, Documents)]
    for writer in writers:
        writer.await_writes(5)
    return writers


def assert_nothing_is_lost(pair, writers):
    assert [writer.lost_in(pair.stacks[pair.leader]) for writer in writers] == [set(), set()]
    require_only_the_leader_writes(pair)


def interrupt_after_the_fence(pair):
    """Press Ctrl-C in a switchover, and return its last message."""
    messages = []

    def report(text):
        messages.append(text)
        if text.startswith(f"{Step.FENCED}:"):
            raise KeyboardInterrupt

    operation = failover(pair, report)
    plan = operation.plan()
    with pytest.raises(KeyboardInterrupt):
        run_switch(load_settings(pair.env), operation, plan, "Ada", plan.phrase)
    return messages[-1]


def test_an_interrupted_switchover_is_aborted(pair):
    writers = start_writers(pair)
    hint = interrupt_after_the_fence(pair)
    approve(Installation(pair.env.parent), printed_command(hint, "--abort"))
    assert_nothing_is_lost(pair, writers)


def test_a_switchover_that_was_aborted_meanwhile_is_cleaned_up(pair):
    writers = start_writers(pair)
    with pytest.raises(errors.HeldError, match="it was aborted") as refusal:
        run(pair, {f"{Step.DRAINED}:": lambda: abort(pair)})
    approve(Installation(pair.env.parent), printed_command(str(refusal.value), "--abort"))
    assert_nothing_is_lost(pair, writers)
