"""Say what a time range must contain after `tiering reconcile`, and compare that with the rows that were counted.

This is the independent witness of ranges.py. It knows the recorded versions and the databases' marks, but nothing of
copies or plans. Do not share code with the planner, because then they would share their mistakes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tiering.model.text import plural
from tiering.model.versions import INTAKES, Cause, Place, Version

DIFFERS = "the final check found"
"""How the report of each difference begins."""


@dataclass(frozen=True, slots=True)
class Standing:
    """How far the databases of a dataset have come, in numbers of high-water marks.

    Attributes:
        seen_below: If a database is ahead of the ledger, its mark. The versions before that mark have happened.
        hot_mark: The mark of the hot database if that has missed later marks.
        is_hot_lost: Whether only the bucket has survived.
        is_warm_behind: Whether the warm collection was restored to an earlier time.
        has_later_erasure: Whether somebody was erased after the time to which the hot database was restored.
        ended_terms: The terms whose unrecorded versions a replaced primary wrote.
    """

    seen_below: int | None = None
    hot_mark: int | None = None
    is_hot_lost: bool = False
    is_warm_behind: bool = False
    has_later_erasure: bool = False
    ended_terms: range = range(0)


@dataclass(frozen=True, slots=True)
class Expectation:
    """How many rows a time range must have in all tiers together. If it has `row_count`, they must have `checksum`."""

    rows_min: int
    rows_max: int
    row_count: int = 0
    checksum: str = ""


def find_lineage(recorded: Sequence[Version], others: Sequence[Version], standing: Standing) -> list[Version]:
    """List the version that a time range must have, and then its known ancestors. Empty if it has never moved.

    `recorded` are the ledger's versions from before the reconciliation, and `others` those of the other stores.
    """
    candidates = list(recorded)
    if standing.seen_below is not None:
        candidates += [version for version in others if version.term not in standing.ended_terms]
        candidates = [version for version in candidates if version.mark_number < standing.seen_below]
        candidates.sort(key=lambda version: version.order)
    by_token = {version.token: version for version in (*others, *recorded)}
    lineage = candidates[-1:]
    while lineage and lineage[-1].parent in by_token:
        lineage.append(by_token[lineage[-1].parent])
    return lineage


def expect_rows(
    lineage: Sequence[Version], versions: Sequence[Version], standing: Standing, hot_rows: int, warm_rows: int
) -> Expectation:
    """Work out what a time range must contain.

    Args:
        lineage: The result of `find_lineage`.
        versions: All known versions of the range.
        standing: Where the databases stand.
        hot_rows: The range's rows in the hot tier before any repair. They may replace moved rows or add to them.
        warm_rows: The same for a warm collection.
    """
    if not lineage:
        return Expectation(0, hot_rows + warm_rows)
    target = lineage[0]
    rows_min = rows_max = target.row_count
    other_rows = hot_rows + warm_rows
    if target.place is Place.WARM and warm_rows and not standing.is_warm_behind:
        # The application may have changed the warm collection itself.
        rows_min = min(rows_min, warm_rows)
        rows_max = max(rows_max, warm_rows)
        other_rows = hot_rows
    if target.cause is Cause.LOSS:
        # The file that was given up may be back.
        rows_min = min(version.row_count for version in versions)
        rows_max = max(rows_max, *(version.row_count for version in versions))
    if standing.is_hot_lost:
        rows_min += _count_undeleted_rows(lineage)
        rows_max = max(rows_max, rows_min)
    # No version counts the rows that were erased while they were hot.
    if has_lost_return(lineage, standing) and not standing.has_later_erasure:
        rows_min = max(rows_min, _count_rows_before_returns(lineage, standing.hot_mark or 0))
    if has_lost_return(lineage, standing):
        rows_max = max(rows_max, *(version.row_count for version in lineage))
        # Nothing records how many rows the range had before its baseline.
        if any(version.cause is Cause.BASELINE and version.parent for version in lineage):
            rows_max = sys.maxsize

    # Erased rows stay erased, whatever is restored. An older copy may have them until they are erased again.
    erased_later = _count_erased_rows({version for version in versions if version.order > target.order}, versions)
    erased_earlier = _count_erased_rows(set(lineage), versions)
    is_mixed = other_rows or has_lost_return(lineage, standing) or (erased_later and erased_earlier)
    checksum = "" if is_mixed or target.cause is Cause.LOSS else target.checksum
    rows_max += other_rows + erased_earlier
    return Expectation(max(0, rows_min - erased_later), rows_max, target.row_count, checksum)


def has_lost_return(lineage: Sequence[Version], standing: Standing) -> bool:
    """Return whether rows were given back to the hot database after the time to which it was restored."""
    return standing.hot_mark is not None and any(version.hot_mark > standing.hot_mark for version in lineage)


def count_owed_children(parent_lineage: Sequence[Version], child_lineage: Sequence[Version], child: str) -> int:
    """Count the child rows that left their table with their parents, and that no recorded move has stored."""
    taken = next((version for version in parent_lineage if version.cause is not Cause.STORE), None)
    if taken is None or any(version.cause in INTAKES and version.order > taken.order for version in child_lineage):
        return 0
    return dict(taken.child_rows).get(child, 0)


def find_difference(expected: Expectation, row_count: int, checksum: str) -> tuple[int, str] | None:
    """Return how many rows differ at least, and a description, or None if the range is as expected."""
    found = f"{DIFFERS} {plural(row_count, 'row')} in this time range"
    if row_count < expected.rows_min:
        return expected.rows_min - row_count, f"{found}, but its history records {expected.rows_min:,}"
    if row_count > expected.rows_max:
        return row_count - expected.rows_max, f"{found}, but its history explains only {expected.rows_max:,}"
    # Checksums of other columns, or by another algorithm, cannot be compared.
    is_comparable = checksum and checksum.rpartition("/")[0] == expected.checksum.rpartition("/")[0]
    if is_comparable and row_count == expected.row_count and checksum != expected.checksum:
        return 1, f"{found}, with other values than its history records"
    return None


def _count_rows_before_returns(lineage: Sequence[Version], hot_mark: int) -> int:
    """Count the moved rows that a restored hot database relies on, if only returns to it have followed."""
    for version in lineage:
        if version.mark_number < hot_mark and version.hot_mark <= hot_mark:
            return version.row_count
        if version.hot_mark <= hot_mark and version.cause is not Cause.STORE:
            break
    return 0


def _count_undeleted_rows(lineage: Sequence[Version]) -> int:
    """Count the rows that the undo of a delete gave back to the hot tier, and that have not moved since."""
    undone_ids = set()
    for version in lineage:
        if version.cause in INTAKES or version.place is Place.EXPIRED:
            break
        if version.cause is Cause.UNDO_DELETE:
            undone_ids.add(version.move_id)
    row_count = 0
    for version, parent in zip(lineage, lineage[1:], strict=False):
        if version.cause is Cause.DELETE and version.move_id in undone_ids:
            row_count += parent.row_count - version.row_count
    return row_count


def _count_erased_rows(among: set[Version], versions: Sequence[Version]) -> int:
    row_counts = {version.token: version.row_count for version in versions}
    erasures = [version for version in among if version.cause is Cause.ERASE and version.parent in row_counts]
    return sum(row_counts[version.parent] - version.row_count for version in erasures)
