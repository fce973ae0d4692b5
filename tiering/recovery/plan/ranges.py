"""Decide what `tiering reconcile` does with one time range, from its recorded history and the copies that exist.

1. The right version (the *target*) is the newest one that the application's database has seen.
2. A copy of any version with the same rows is used first.
3. Otherwise the nearest copy is used. Later moves are repeated from their saved rows, and the rest is reported.
4. Rows that were given back to the hot tier are given back again only if the hot database has lost them.

tests/recovery/ranges/test_ranges.py runs these rules on every short history.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from tiering.model.versions import CORRECTIONS, INTAKES, Cause, Place, Version
from tiering.recovery.plan.range_facts import Doubt, RangeFacts, RangePlan, Rescue, Step
from tiering.recovery.plan.returns import plan_returns


def plan_range(facts: RangeFacts) -> RangePlan:
    """Plan the repair of one time range."""
    target = _choose_target(facts)
    plan = _plan_copy(facts, target)
    if facts.is_changing and not plan.doubt:
        plan = replace(plan, doubt=Doubt.UNRECORDED)
    if _is_repaired(facts):
        plan = replace(plan, step=Step.KEEP)
    if not facts.is_table:
        plan = _compare_warm_collection(facts, target, plan)
    return plan_returns(facts, target, plan)


def _choose_target(facts: RangeFacts) -> Version | None:
    seen_below = facts.positions.seen_below
    if seen_below is None:
        return facts.head
    seen = [version for version in _list_valid(facts) if version.mark_number < seen_below]
    return seen[-1] if seen else None


def _list_valid(facts: RangeFacts) -> list[Version]:
    """List all versions but those that a replaced primary wrote, oldest first."""
    ended = facts.positions.ended_terms
    return [
        version for version in facts.history.versions if version.token in facts.recorded or version.term not in ended
    ]


def _is_repaired(facts: RangeFacts) -> bool:
    """Return whether an interrupted run has already chosen the copy. It may not have given the saved rows back yet."""
    head = facts.head
    seen_below = facts.positions.seen_below
    if head is None or seen_below is None or head.mark_number < seen_below:
        return False
    return head.place is not Place.COLD or head.key in facts.files


def _last_move_id(facts: RangeFacts, version: Version | None) -> int:
    return max((earlier.move_id for earlier in facts.history.chain(version)), default=0)


def _plan_copy(facts: RangeFacts, target: Version | None) -> RangePlan:
    positions = facts.positions
    last_id = _last_move_id(facts, target)
    newest_file = _find_unrecorded_file(facts, target)
    # With a complete history, such a file is from a move that did not commit, and its rows are still in their source.
    may_be_current = not positions.is_complete or positions.is_rebuilding or facts.is_changing
    if newest_file and positions.seen_below is not None and may_be_current:
        key, last_id = newest_file
        plan = RangePlan(Step.TAKE_FILE, key, doubt=Doubt.UNRECORDED if positions.is_complete else None)
    elif target and target.place.has_rows:
        plan = replace(_plan_rows(facts, target), place=target.place)
        if positions.is_rebuilding and target.token not in facts.recorded:
            plan = _add_undone_deletes(facts, target, plan)
    else:
        plan = _plan_no_rows(facts, target)
    return plan if positions.is_complete else _add_unrecorded_moves(facts, plan, last_id)


def _add_undone_deletes(facts: RangeFacts, target: Version, plan: RangePlan) -> RangePlan:
    """Change the plan for a lost hot tier, if the undo of a delete had put rows there that no move has taken since."""
    undone_ids: set[int] = set()
    for version in reversed(facts.history.chain(target)):
        if version in facts.history.steps(target) and version.cause in INTAKES:
            break
        if version.cause is Cause.UNDO_DELETE:
            undone_ids.add(version.move_id)
    if not undone_ids:
        return plan
    for base, steps in _list_bases(facts, target):
        has_the_rows = base is not None and {step.move_id for step in steps} == undone_ids
        if base and has_the_rows and (key := _find_exact_file(facts, base)):
            return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.WAS_HOT)
    return replace(plan, doubt=plan.doubt or Doubt.RETURN_LOST)


def _find_unrecorded_file(facts: RangeFacts, target: Version | None) -> tuple[str, int] | None:
    """Return the key and move ID of the newest file that no version names, if it was written after the target."""
    recorded_keys = {version.key for version in facts.history.versions}
    last_id = _last_move_id(facts, target)
    for key, move_id in facts.unknown_files:
        # A file in deep archive, or one that was extracted from a compacted file, has no move ID.
        is_later = move_id > last_id or (move_id == 0 and target == facts.head)
        if is_later and key not in recorded_keys:
            return key, move_id
    return None


def _add_unrecorded_moves(facts: RangeFacts, plan: RangePlan, last_id: int) -> RangePlan:
    """Add the saved rows of the moves after `last_id`, for a history that may end too early."""
    move_ids = {move_id for move_id in facts.saved_move_ids if move_id > last_id}
    has_correction = any(move_id > last_id for move_id in facts.saved_correction_ids)
    is_ahead = facts.positions.seen_below is not None
    plan = replace(plan, returned_move_ids=plan.returned_move_ids | move_ids, place=None if is_ahead else plan.place)

    head = facts.head
    # A warm collection has had the correction itself.
    has_old_copy = plan.step is Step.TAKE_FILE or bool(move_ids) or _has_copy(facts, head)
    if is_ahead and has_correction and has_old_copy and not plan.doubt:
        return replace(plan, doubt=Doubt.UNRECORDED)
    return plan


def _plan_no_rows(facts: RangeFacts, target: Version | None) -> RangePlan:
    """Plan a time range that is hot, empty or expired in its right version."""
    head = facts.head
    place = target.place if target else None
    if target and place is Place.EXPIRED:
        return _plan_expired(facts, target)
    if target and head and head.place not in (Place.HOT, Place.EMPTY):
        return RangePlan(Step.DROP, place=place)
    if facts.hot_rows or max(facts.saved_move_ids, default=0) > _last_move_id(facts, target):
        return RangePlan(place=place)

    if target and target.token not in facts.recorded and place is Place.HOT and (key := _find_last_file(facts, target)):
        return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.WAS_HOT)
    if target and target.cause is Cause.LOSS and facts.unknown_files:
        return RangePlan(Step.TAKE_FILE, facts.unknown_files[0][0])  # the file that was given up is back
    # The databases have no rows here, so the file may be the only copy of a load that came after the backup.
    if key := _find_later_file(facts, target):
        return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.LATER_ROWS)
    return RangePlan(place=place)


def _plan_expired(facts: RangeFacts, target: Version) -> RangePlan:
    head = facts.head
    if head and head.place is Place.EXPIRED:
        return RangePlan(place=Place.EXPIRED)
    # The ledger has lost what an undo of this expiry needs, so rows that the policy wants must stay now.
    if not facts.has_expired and _has_copy(facts, head):
        return RangePlan(doubt=Doubt.WAS_EXPIRED)
    if not facts.has_expired and (key := _find_last_file(facts, target, is_expired=True)):
        return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.WAS_EXPIRED)
    return RangePlan(Step.EXPIRE, place=Place.EXPIRED)


def _find_last_file(facts: RangeFacts, target: Version, *, is_expired: bool = False) -> str:
    """Return the key of the last file that has any rows of a range whose databases are lost, or "".

    A file from before the range was emptied on purpose has only deleted rows.
    """
    if not facts.positions.is_rebuilding and not is_expired:
        return ""
    undone_ids = set()
    for version in reversed(facts.history.chain(target)):
        if version.cause is Cause.UNDO_DELETE:
            undone_ids.add(version.move_id)
        if version.place is Place.EMPTY and version.move_id not in undone_ids:
            return ""
        if version.key in facts.files:
            return version.key
    return facts.unknown_files[0][0] if facts.unknown_files else ""


def _find_later_file(facts: RangeFacts, target: Version | None) -> str:
    """Return the key of an unknown file with the range's last state, which the databases have not seen, or ""."""
    valid = _list_valid(facts)
    newest = valid[-1] if valid else None
    if unrecorded := _find_unrecorded_file(facts, newest):
        return unrecorded[0]
    if newest is None or newest == target or not newest.place.has_rows:
        return ""
    key = _find_exact_file(facts, newest)
    return key if key in dict(facts.unknown_files) else ""


def _plan_rows(facts: RangeFacts, target: Version) -> RangePlan:
    """Plan a time range that is warm or cold in its right version."""
    head = facts.head
    if target == head and (key := _find_returned_file(facts, target)):
        return RangePlan(Step.TAKE_FILE, key)
    salvages_files = target.cause is Cause.LOSS and not facts.is_table
    if target == _find_warm_version(facts, target) and target.place is Place.WARM:
        return RangePlan(Step.KEEP if target == head else Step.USE_WARM, salvages_files=salvages_files)
    if head and _has_copy(facts, head) and (target == head or target.key == head.key != ""):
        return RangePlan(salvages_files=salvages_files)
    if target == head and target.place is Place.WARM:
        return _plan_rebuilt_documents(facts, target, Step.KEEP)
    if plan := _plan_exact(facts, target):
        return plan
    return _plan_missing_head(facts, target) if target == head else _plan_nearest(facts, target)


def _find_returned_file(facts: RangeFacts, head: Version) -> str:
    """Return the key of a file that the last reconciliation lacked and replaced by another file, or ""."""
    if (head.cause, head.place) != (Cause.LOSS, Place.COLD):
        return ""
    # A new ledger has no earlier version of its own.
    earlier = facts.history.chain(head)[:-1] or _list_valid(facts)[:-1]
    key = _find_exact_file(facts, earlier[-1]) if earlier and earlier[-1].place.has_rows else ""
    return key if key in dict(facts.unknown_files) else ""


def _find_warm_version(facts: RangeFacts, target: Version | None) -> Version | None:
    """Return the newest version up to the target that the warm collection has seen. A table has no such collection."""
    warm_mark = facts.positions.warm_mark
    for version in () if facts.is_table else reversed(facts.history.chain(target)):
        if warm_mark is None or version.mark_number < warm_mark:
            return version
    return None


def _compare_warm_collection(facts: RangeFacts, target: Version | None, plan: RangePlan) -> RangePlan:
    """Add to a plan what the documents in a warm collection from before the target are worth."""
    positions = facts.positions
    seen = _find_warm_version(facts, target)
    if target is None or seen == target or positions.warm_mark is None:
        return plan
    # If the hot collection is as old, the two agree with each other.
    is_older = positions.hot_mark is None or positions.hot_mark > positions.warm_mark
    is_leftover = seen is not None and not seen.place.has_rows
    # A document that was replaced or given back, and then removed, has no newer version that could hide it.
    unseen = [version for version in facts.history.chain(target) if version.mark_number >= positions.warm_mark]
    causes = {version.cause for version in unseen}
    is_removed = Cause.MERGE in causes and not causes.isdisjoint(CORRECTIONS)
    is_outdated = is_older and (is_removed or any(version.hot_mark for version in unseen))
    return replace(plan, overrides_warm=is_older, has_stale_warm=target.place.has_rows and (is_leftover or is_outdated))


def _has_copy(facts: RangeFacts, head: Version | None) -> bool:
    """Return whether the ledger's version has its copy. Warm documents do not count: they are in another database."""
    if head is None:
        return False
    return head.key in facts.files or (head.place is Place.WARM and facts.is_table)


def _find_exact_file(facts: RangeFacts, wanted: Version) -> str:
    """Return the key of a file with the rows of a version, or "". The newest needs the fewest erasures again."""
    for version in reversed(facts.history.versions):
        if version.key in facts.files and facts.history.has_same_rows(wanted, version):
            return version.key
    return wanted.key if wanted.key in facts.files else ""


def _plan_exact(facts: RangeFacts, wanted: Version) -> RangePlan | None:
    """Plan to use a file with the rows of a version, or no copy if erasures have removed them all."""
    head = facts.head
    is_same_rows = head is not None and head.place.has_rows and facts.history.has_same_rows(head, wanted)
    key = _find_exact_file(facts, wanted)
    if not key and is_same_rows and facts.certified_rewrite in facts.files:
        key = facts.certified_rewrite or ""
    if key:
        return RangePlan() if head and key == head.key else RangePlan(Step.TAKE_FILE, key, is_same_rows)

    is_emptied = is_same_rows and facts.certified_rewrite == ""
    for version in facts.history.versions:
        if (version.cause, version.place) == (Cause.ERASE, Place.EMPTY) and version.order > wanted.order:
            is_emptied = is_emptied or facts.history.has_only_more_rows(wanted, version)
    return RangePlan(Step.DROP) if is_emptied else None


def _plan_missing_head(facts: RangeFacts, head: Version) -> RangePlan:
    """Plan a time range whose recorded copy is missing, and for which no other file has the same rows."""
    if facts.is_compacted:
        return RangePlan(Step.FROM_COMPACTED)
    fall_back = RangePlan(Step.FALL_BACK)
    is_rebuilt = False
    if not facts.is_table:
        fall_back = replace(_plan_rebuilt_documents(facts, head, Step.FALL_BACK), salvages_files=True)
        is_rebuilt = not fall_back.is_inexact and not _lacks_documents(facts, head)
    if is_rebuilt:
        return fall_back
    if facts.rescue is not Rescue.SAME_ROWS and facts.may_substitute and (key := _find_substitute(facts, head)):
        return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.SUBSTITUTE)
    if facts.rescue is Rescue.NOTHING:
        return fall_back
    return RangePlan(Step.RESCUE, is_inexact=facts.rescue is Rescue.OLDER_ROWS)


def _find_substitute(facts: RangeFacts, head: Version) -> str:
    """Return the key of the file of the nearest later version, or of the newest file that no version names, or ""."""
    for version in _list_valid(facts):
        if version.order > head.order and version.key in facts.files:
            return version.key
    recorded_keys = {version.key for version in facts.history.versions}
    for key, move_id in facts.unknown_files:
        if key not in recorded_keys and (move_id == 0 or move_id >= head.move_id):
            return key
    return ""


def _list_bases(facts: RangeFacts, target: Version) -> Iterator[tuple[Version | None, tuple[Version, ...]]]:
    """Yield each earlier state that leads to the target, newest first, with the steps from there."""
    for base in reversed(facts.history.chain(target)):
        if (steps := facts.history.steps_between(base, target)) is not None:
            yield base, steps
    yield None, facts.history.steps(target)


def _has_documents(facts: RangeFacts, base: Version, target: Version) -> bool:
    """Return whether MongoDB has all documents of a version: in the warm collection, or as the source of its export."""
    if facts.is_table:
        return False
    is_exported = base.cause is Cause.STORE and base.move_id in facts.saved_move_ids
    return is_exported or (base.place is Place.WARM and base == _find_warm_version(facts, target))


def _replay_documents(facts: RangeFacts, head: Version) -> _Replay:
    for base, steps in _list_bases(facts, head):
        if base is None or not base.place.has_rows or _has_documents(facts, base, head):
            return _replay(facts, base, steps, head)
    raise AssertionError("the last base is None")


def _lacks_documents(facts: RangeFacts, head: Version) -> bool:
    return bool(_replay_documents(facts, head).missing)


def _plan_rebuilt_documents(facts: RangeFacts, head: Version, step: Step) -> RangePlan:
    """Plan to rebuild the ledger's version from what MongoDB has. The caller counts the documents that are missing."""
    replay = _replay_documents(facts, head)
    # The right number of documents does not make up for a move whose documents are gone. Only of the moves before
    # the baseline is it unknown whether they are needed.
    is_inexact = replay.is_outdated or any(missing.cause is not Cause.BASELINE for missing in replay.missing)
    return RangePlan(step, returned_move_ids=replay.returned_ids, is_inexact=is_inexact)


def _plan_nearest(facts: RangeFacts, target: Version) -> RangePlan:
    """Plan a version that the ledger lacks and that has no copy: take an earlier copy, and repeat what came after."""
    history = facts.history
    head = facts.head
    has_copy = _has_copy(facts, head)
    for base, steps in _list_bases(facts, target):
        plan: RangePlan | None
        if base is None and has_copy and steps and history.is_unexplained(steps[0]):
            return _add_replay(facts, RangePlan(), head, steps, target)
        if base is None or not base.place.has_rows:
            return _plan_from_nothing(facts, base, steps, target)
        if _has_documents(facts, base, target):
            plan = RangePlan(Step.USE_WARM)
        elif has_copy and history.has_same_rows(head, base):
            plan = RangePlan()
        elif not (plan := _plan_exact(facts, base)) and base == head and base.place is Place.COLD:
            plan = _plan_missing_head(facts, base)
        if plan:
            return _add_replay(facts, _without_file(facts, plan), base, steps, target)
    raise AssertionError("the last base is None")


def _without_file(facts: RangeFacts, plan: RangePlan) -> RangePlan:
    """Documents are rebuilt in the warm collection, which must then be recorded instead of being dropped."""
    return replace(plan, step=Step.USE_WARM) if plan.step is Step.DROP and not facts.is_table else plan


def _plan_from_nothing(facts: RangeFacts, base: Version | None, steps: Sequence[Version], target: Version) -> RangePlan:
    """Plan to rebuild a version from saved rows alone. If some are missing, the ledger's copy is better than none."""
    head = facts.head
    has_unit = head is not None and head.place.has_rows
    plan = RangePlan(Step.DROP if has_unit or not facts.is_table else Step.KEEP)
    plan = _add_replay(facts, _without_file(facts, plan), base, steps, target)
    if plan.doubt is Doubt.MISSING and _has_copy(facts, head):
        return replace(plan, step=Step.KEEP, doubt=Doubt.OUTDATED, doubt_rows=1)
    if plan.doubt is Doubt.MISSING and (key := _find_last_file(facts, target)):
        return RangePlan(Step.TAKE_FILE, key, doubt=Doubt.OUTDATED)
    return plan


def _add_replay(
    facts: RangeFacts, plan: RangePlan, base: Version | None, steps: Sequence[Version], target: Version
) -> RangePlan:
    """Add to a plan for the copy of `base` the saved rows of the later steps, and report the steps that have none."""
    replay = _replay(facts, base, steps, target)
    plan = replace(plan, returned_move_ids=plan.returned_move_ids | replay.returned_ids)
    is_missing = bool(replay.missing) and not facts.has_expired
    missing_rows = target.row_count - (base.row_count if base else 0)
    if is_missing and missing_rows > 0:
        return replace(plan, doubt=plan.doubt or Doubt.MISSING, doubt_rows=missing_rows)
    if is_missing or replay.is_outdated:
        return replace(plan, doubt=plan.doubt or Doubt.OUTDATED, doubt_rows=max(1, abs(missing_rows)))
    return plan


@dataclass(frozen=True, slots=True)
class _Replay:
    """What repeating some steps needs: the moves whose saved rows return, and the steps that cannot be repeated."""

    returned_ids: frozenset[int]
    missing: tuple[Version, ...]
    is_outdated: bool


def _replay(facts: RangeFacts, base: Version | None, steps: Sequence[Version], target: Version) -> _Replay:
    positions = facts.positions
    base_id = _last_move_id(facts, base)
    later_ids = {move_id for move_id in facts.saved_move_ids if move_id > base_id}
    returned_ids: set[int] = set()
    if base and base.cause is Cause.STORE and _has_documents(facts, base, target):
        returned_ids.add(base.move_id)
    missing = []
    is_outdated = False
    for step in steps:
        if facts.history.is_unexplained(step):
            returned_ids |= later_ids
            missing += [] if later_ids else [step]
            is_outdated = is_outdated or step.cause is not Cause.BASELINE or bool(facts.saved_correction_ids)
        elif step.cause not in INTAKES:
            # A restored warm collection is rightly from before the change, but rows that return to it are not.
            is_restored = positions.warm_mark is not None and step.mark_number >= positions.warm_mark
            has_own_rows = base is None or not base.place.has_rows or base == _find_warm_version(facts, target)
            is_outdated = is_outdated or bool(returned_ids) or not (is_restored and has_own_rows)
        elif step.move_id in later_ids:
            returned_ids.add(step.move_id)
        elif not _is_still_hot(facts, step):
            missing.append(step)
    return _Replay(frozenset(returned_ids), tuple(missing), is_outdated)


def _is_still_hot(facts: RangeFacts, intake: Version) -> bool:
    """Return whether the hot database is from before a move, and has the rows of its time that the move took."""
    hot_mark = facts.positions.hot_mark
    if hot_mark is None or intake.mark_number < hot_mark:
        return False
    return all(earlier.hot_mark <= hot_mark for earlier in facts.history.chain(intake))
