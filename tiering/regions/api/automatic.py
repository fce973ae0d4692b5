"""`decide: automatic`: the guard of the next region takes over from a primary that has fallen silent."""

from __future__ import annotations

import threading
from datetime import UTC, datetime

from tiering.errors import TieringError
from tiering.regions.api.failover import switch
from tiering.regions.failover import Failover
from tiering.regions.guard import RENEW_EVERY
from tiering.regions.plan.failover import choose_successor, judge_automatic
from tiering.settings import Settings


def stand_by(settings: Settings, failover: Failover, stop: threading.Event) -> None:
    """Look again and again until told to end; say once why a failover that is due does not happen."""
    told = ""
    while not stop.wait(RENEW_EVERY.total_seconds()):
        try:
            why_not = take_over_if_due(settings, failover)
        except TieringError as exc:
            why_not = str(exc)
        if why_not and why_not != told:
            failover.tell(f"{failover.to} does not take over by itself: {why_not}")
        told = why_not


def take_over_if_due(settings: Settings, failover: Failover) -> str:
    """Replace a primary that was silent for its lease's life, or end such a failover. Return what prevents it."""
    approver, tenure = f"the guard of {failover.to}", failover.lease.look(failover.to)
    if tenure is None:
        return ""
    is_next = choose_successor(failover.policy, tenure.region) == failover.to
    is_begun = failover.begun_by(tenure) == approver
    if not is_begun and not (is_next and tenure.silent_for >= failover.lease.life):
        return ""
    silent_since, plan = datetime.now(UTC) - tenure.silent_for, failover.plan()
    if not is_begun and (reasons := judge_automatic(failover.policy, plan, silent_since)):
        return "; ".join(reasons)
    switch(settings, failover, plan, approver, plan.phrase)
    return ""
