"""Which values a row may have after some stores went back to a point. It follows from what people did since then.

Two stores decide. The *hot* store is the one that the application writes to, and the *ledger* is in the warm
PostgreSQL database. The other stores hold only copies, so losing their contents changes no row.

- Neither went back: the row stays as it is.
- Both went back: the row is as it was at the point.
- Only the hot store went back: the application's later writes are gone, and Tiering's changes of tiered rows stay.
- Only the ledger went back: the application's writes and deletes stay. A delete, update or expiry by Tiering is
  rolled back, unless its result is found again, as docs/runbooks/reconcile.md says of a later file.

That runbook also lets a later write reappear if a move had taken it out of the hot store. It never replaces a row that
the restored hot store has, and in a table whose ledger went back too, it needs a time range that was empty.
A row that is absent both at the point and just before the restore stays absent in every case.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

ABSENT = 0
"""The value of a row that does not exist. All other values number the writes."""

NO_ROW = frozenset({ABSENT})


class Cause(Enum):
    APPLICATION = auto()
    """The application wrote or deleted the row."""

    MOVE = auto()
    """A move was run for which the row was old enough. Its value did not change."""

    HOT_CORRECTION = auto()
    """A command of Tiering changed the row, which was in the application's table before or afterwards."""

    TIERED_CORRECTION = auto()
    """A command of Tiering changed the row outside the application's table."""

    INCIDENT = auto()
    """The row changed between an earlier restore and its reconcile."""


class Change(NamedTuple):
    cause: Cause
    old: frozenset[int]
    new: frozenset[int]


@dataclass(frozen=True)
class RowHistory:
    """One row from a restore point until just before the restore.

    Attributes:
        then: its allowed values at the point.
        was_own: whether the application had it in its own table or collection at the point.
        moved_then: the values that moves may have taken out of the hot store before the point.
        may_reappear: whether a later write may return although the ledger has forgotten its move.
        changes: what happened to it since the point, also in histories that other restores have abandoned.
        now: its allowed values just before the restore.
    """

    then: frozenset[int]
    was_own: bool
    moved_then: frozenset[int]
    may_reappear: bool
    changes: tuple[Change, ...]
    now: frozenset[int]

    def after_restore(self, is_hot_restored, is_ledger_restored):
        if self.then == self.now == NO_ROW:
            return NO_ROW
        if is_hot_restored:
            return self._after_both() if is_ledger_restored else self._after_hot_store()
        return self._after_ledger() if is_ledger_restored else self.now

    def _after_both(self):
        values = self.then
        if self.may_reappear and not self.was_own:
            for change in self.changes:
                if change.cause in (Cause.MOVE, Cause.TIERED_CORRECTION):
                    values |= change.new - NO_ROW
        return values

    def _after_hot_store(self):
        values = self.then
        for change in self.changes:
            if self.was_own:
                # The restored store has the row again, although the ledger says that its tiered version was changed.
                if change.cause in (Cause.TIERED_CORRECTION, Cause.INCIDENT):
                    values |= change.new
            elif change.cause is Cause.TIERED_CORRECTION and len(change.new) == 1:
                values = change.new
            elif change.cause is not Cause.APPLICATION:
                values |= change.new
        return values

    def _after_ledger(self):
        values = self.now
        for change in reversed(self.changes):
            if change.cause is Cause.APPLICATION:
                break
            if change.cause is Cause.HOT_CORRECTION:
                values |= self.moved_then  # the command has also changed the tiered version that this row replaced
            elif change.cause is not Cause.MOVE:
                values |= change.old
        return values
