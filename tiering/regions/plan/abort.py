"""Decide whether a failover may be aborted.

A replica that is not promoted yet may still be promoted by a request that is in flight. A failover therefore appends an
entry to its progress log before it requests the first promotion. An abort appends to the same log, and the earlier
entry wins.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from tiering.model.regions import FENCED, READ_ONLY, AbortPlan, Picture, Role
from tiering.regions.plan.status import DATABASES


class PromotionEvent(StrEnum):
    """An event that a failover records about the promotion of its first database replica.

    REQUESTED means that the server or its management software was told to promote the replica. ASKED means that a
    person was asked to promote the replica.
    """

    REQUESTED = "requested"
    ASKED = "asked"
    REFUSED = "refused"
    PROMOTED = "promoted"
    ABORTED = "aborted"


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """One event in a failover's progress log: a step in promoting the first database, or an abort.

    `run` identifies the process that wrote the entry. For an abort, it is the person who approved the abort.
    """

    event: PromotionEvent
    run: str
    store: str = ""


def is_aborted(entries: Sequence[JournalEntry]) -> bool:
    """Return whether the failover was aborted."""
    return any(entry.event is PromotionEvent.ABORTED for entry in entries)


def plan_abort(entries: Sequence[JournalEntry], status: Picture, to: str, old: str, epoch: int) -> AbortPlan:
    """Decide whether a failover can be aborted, from its progress log and the state of all regions.

    `status` must have been collected after `entries` were read.
    """
    refused_runs = {entry.run for entry in entries if entry.event is PromotionEvent.REFUSED}
    open_requests = [
        entry
        for entry in entries
        if entry.event in (PromotionEvent.REQUESTED, PromotionEvent.ASKED) and entry.run not in refused_runs
    ]
    requested_stores = {entry.store for entry in open_requests if entry.event is PromotionEvent.REQUESTED}

    remedy = "stop that server" if is_aborted(entries) else "resume the failover"
    refusals = [
        f"{entry.store} in {to} was promoted: {remedy}" for entry in entries if entry.event is PromotionEvent.PROMOTED
    ]

    # A fenced primary also has the role COPY. Only `why_not` distinguishes it from a standby.
    for copy in (copy for region in status.regions for copy in region.copies if copy.store.startswith(DATABASES)):
        subject = f"{copy.store} in {copy.region}"
        is_fenced = copy.why_not in (FENCED, READ_ONLY)
        if copy.region == old:
            if copy.store.startswith("postgresql") and copy.role is Role.COPY and not is_fenced:
                refusals.append(f"{subject} is a standby: {remedy}")
        elif copy.role is Role.PRIMARY or (copy.region == to and is_fenced):
            refusals.append(f"{subject} was promoted: {remedy}")
        elif copy.region == to and copy.store in requested_stores and copy.role is not Role.SILENT:
            refusals.append(f"{subject} may still be promoted by an earlier request: stop that server first")

    stores = tuple(dict.fromkeys(entry.store for entry in open_requests))
    phrase = f"{old} stays primary"
    if open_requests:
        phrase += f" and {to} will not accept writes"
    return AbortPlan(to, old, epoch, tuple(dict.fromkeys(refusals)), stores, phrase)
