"""Read what the bucket and the high-water marks know of the history that the ledger may have lost."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from tiering.lifecycle import list_version_copies, read_version_copies
from tiering.lifecycle.integrity import read_newest_marks
from tiering.lifecycle.plan import LAKE, NEW_LEDGER
from tiering.model.marks import VERSIONS_PER_MARK, Divergence, DivergenceKind, Mark
from tiering.model.versions import Version
from tiering.recovery.plan.range_facts import Positions
from tiering.stores.ledger.marks import is_ledger_unused, known_tokens
from tiering.stores.ledger.versions import has_version, read_ended_terms
from tiering.stores.opening import Stores


@dataclass(frozen=True, slots=True)
class OutsideHistory:
    """The history of all datasets as the stores other than the ledger have it.

    Attributes:
        marks: The newest mark of each store.
        ahead, behind: The stores that have marks which the ledger lacks, and those that lack the ledger's marks.
        versions: The versions that the ledger may lack, by dataset and start of time range.
        complete_stores: The stores for which every version before their mark is known.
        ended_terms: See `Positions`.
        is_ledger_new: Whether the ledger was created after the bucket had been used.
    """

    marks: Mapping[str, Mark] = field(default_factory=dict)
    ahead: frozenset[str] = frozenset()
    behind: frozenset[str] = frozenset()
    versions: Mapping[str, Mapping[datetime, Sequence[Version]]] = field(default_factory=dict)
    complete_stores: frozenset[str] = frozenset()
    ended_terms: range = range(0)
    is_ledger_new: bool = False

    @property
    def has_predecessor(self) -> bool:
        """Whether another ledger had the bucket before this one, so that a dataset may have no records here yet."""
        return self.ended_terms.start > 0

    def leading_store(self, databases: Sequence[str], *, is_ledger_new: bool) -> str | None:
        """Return the store that says how far a dataset's history has come, or None if the ledger does."""
        ahead = [store for store in databases if store in self.ahead]
        if ahead:
            return max(ahead, key=self._mark_number)
        return LAKE if is_ledger_new else None

    def positions(self, hot: str, warm: str | None, leader: str | None) -> Positions:
        """Describe where a dataset's hot and warm databases stand. `leader` is from `leading_store`."""
        seen_below = None
        if leader:
            # The bucket gets versions just before their mark, so it may have some of its newest mark too.
            seen_below = self._mark_number(leader) + (1 if leader == LAKE else 0)

        def lagging_mark(store: str | None) -> int | None:
            if store is None or (store not in self.behind and self._mark_number(store) >= (seen_below or 0)):
                return None
            return self._mark_number(store)

        is_rebuilding = leader == LAKE
        hot_mark = None if is_rebuilding else lagging_mark(hot)
        is_complete = leader in self.complete_stores
        return Positions(seen_below, hot_mark, lagging_mark(warm), self.ended_terms, is_complete, is_rebuilding)

    def _mark_number(self, store: str) -> int:
        return self.marks[store].number if store in self.marks else 0


def read_outside_history(stores: Stores, divergences: Sequence[Divergence]) -> OutsideHistory:
    """Read the marks, and the versions that were copied at marks which the ledger does not know."""
    marks = read_newest_marks(stores)
    copies = list_version_copies(stores.objects)
    known = known_tokens(stores.warm, [*copies.values(), *marks.values()])
    copied, is_readable = read_version_copies(
        stores.objects, [key for key, mark in copies.items() if mark.token not in known]
    )
    copied_tokens = {version.token for version in copied}
    carried: list[Version] = []
    complete_stores = set()
    with stores.warm.transaction("read", "the history of moved rows", read_only=True) as connection:
        ended_terms = read_ended_terms(connection)
        for store, mark in marks.items():
            if mark.token in known or mark.versions is None:
                continue
            newest = [Version.from_json(document) for document in mark.versions]
            carried += newest
            # Versions reach the bucket in order, so the history has no gap if it reaches back to a known one.
            is_whole = len(newest) < VERSIONS_PER_MARK or has_version(connection, newest[-1])
            if is_whole or (is_readable and newest[-1].token in copied_tokens):
                complete_stores.add(store)

    versions: dict[str, dict[datetime, list[Version]]] = defaultdict(lambda: defaultdict(list))
    for version in (*copied, *carried):
        versions[version.dataset][version.begin].append(version)
    ahead = frozenset(found.store for found in divergences if found.kind is DivergenceKind.AHEAD)
    behind = frozenset(found.store for found in divergences if found.kind is DivergenceKind.BEHIND)
    is_new = any(found.token == NEW_LEDGER.token for found in divergences)
    is_new = is_new or (LAKE in ahead and is_ledger_unused(stores.warm))
    return OutsideHistory(marks, ahead, behind, versions, frozenset(complete_stores), ended_terms, is_new)
