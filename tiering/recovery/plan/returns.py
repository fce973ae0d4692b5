"""Decide which returns of rows to the hot tier a restore of the hot database has lost, for `tiering reconcile`.

An undo and an untier put rows back into the hot tier, and a reopening relies on rows that are there. Each records the
high-water mark at which the hot database had them. A database with that mark has the rows, or has deleted them since.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from tiering.model.versions import INTAKES, Cause, Place, Version
from tiering.recovery.plan.range_facts import Doubt, RangeFacts, RangePlan, Step

_BY_OPERATOR = (Cause.UNTIER, Cause.UNDO, Cause.UNDO_DELETE)


def plan_returns(facts: RangeFacts, target: Version | None, plan: RangePlan) -> RangePlan:
    """Add to a plan the returns that the hot database lacks, or report those that cannot be repeated."""
    hot_mark = facts.positions.hot_mark
    if hot_mark is None:
        return plan
    chain = facts.history.chain(target)
    steps = facts.history.steps(target)
    plan = replace(plan, was_hot=_was_hot(facts, chain, hot_mark))
    for version in reversed(chain):
        if version.hot_mark <= hot_mark:
            continue
        later_causes = {step.cause for step in steps if step.order > version.order}
        # A later move has taken the rows again. Reopened rows stay hot.
        if version.cause is not Cause.REOPEN and later_causes & {*INTAKES, Cause.EXPIRE}:
            # It took them with the application's changes since their return, which the restore was meant to discard.
            if version.cause in _BY_OPERATOR and Cause.EXPIRE not in later_causes and not plan.was_hot:
                plan = _with_doubt(plan, Doubt.RETURN_MOVED)
            continue
        if version.token not in facts.recorded:
            plan = _with_doubt(plan, Doubt.RETURN_LOST)
        elif version.returned_move_ids:
            plan = replace(plan, repeats=(*plan.repeats, version))
        elif not plan.was_hot:
            plan = _plan_return(plan, version, chain, hot_mark)
    return plan


def _was_hot(facts: RangeFacts, chain: Sequence[Version], hot_mark: int) -> bool:
    if any(version.cause is Cause.BASELINE and version.mark_number >= hot_mark for version in chain):
        return facts.was_hot_at_baseline
    seen = [version for version in chain if version.mark_number < hot_mark]
    if not seen:
        return not chain or not facts.history.is_unexplained(chain[0]) or facts.was_hot_at_baseline
    return seen[-1].place in (Place.HOT, Place.EMPTY)


def _plan_return(plan: RangePlan, version: Version, chain: Sequence[Version], hot_mark: int) -> RangePlan:
    """Plan a lost return other than the undo of a move, for a hot database that relies on the moved rows."""
    position = chain.index(version)
    unseen = [earlier for earlier in chain[:position] if earlier.mark_number >= hot_mark]
    if version.cause is Cause.UNDO_DELETE:
        # If the database has seen the delete, the rows were absent at its time.
        is_needed = any(earlier.move_id == version.move_id for earlier in unseen)
        return _with_doubt(plan, Doubt.RETURN_LOST) if is_needed else plan
    if version.cause is Cause.UNTIER:
        is_reverted = any(version.move_id in later.undone_move_ids for later in chain)
        if is_reverted or chain[-1].place.has_rows or plan.step is Step.REVERT_UNTIER:
            return plan
        plan = replace(plan, step=Step.REVERT_UNTIER, place=None)
    elif version.cause is not Cause.REOPEN:
        return plan
    plan = replace(plan, repeats=(*plan.repeats, version))
    # The application may have deleted such rows after their return, so they would exist neither then nor now.
    has_later_rows = any(earlier.cause in INTAKES for earlier in unseen)
    return _with_doubt(plan, Doubt.RETURN_INEXACT) if has_later_rows else plan


def _with_doubt(plan: RangePlan, doubt: Doubt) -> RangePlan:
    return replace(plan, doubt=plan.doubt or doubt)
