"""Detect that a database or bucket was restored, by comparing the numbered markers that Tiering writes to each."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime

from tiering import errors
from tiering.model.marks import (
    Divergence,
    DivergenceKind,
    Horizons,
    Mark,
    MarkState,
)
from tiering.model.text import format_time

LAKE = "lake"
HOT_POSTGRES = "hot PostgreSQL"
HOT_MONGO = "hot MongoDB"
WARM_MONGO = "warm MongoDB"
LEDGER = "ledger"
MARKS_COLLECTION = "tiering_marks"


DIVERGENCE_REMEDY = (
    "Run `tiering reconcile` to make the databases and the lake consistent again. To preview the repairs, add "
    "`--dry-run`. If a server has lost its data, recover that server first: see docs/runbooks/restore.md."
)


NEW_LEDGER = Divergence(
    LEDGER, DivergenceKind.DECLARED, "the ledger is new, and knows none of the lake's rows", None, "new"
)
"""The mismatch that is recorded when new, empty metadata tables are used with a bucket that already contains data.

Unlike a restored database, a new database has no other copy of the rows in that bucket.
"""


def compare_marks(
    store: str, held_marks: Sequence[Mark], known_tokens: Collection[str], state: MarkState
) -> Divergence | None:
    """Return whether a database or bucket is ahead of or behind Tiering's metadata, judging by its markers. None if in
    sync.

    `known_tokens` are the tokens of `held_marks` that the metadata database also has.

    A marker is first committed in the metadata database, then written elsewhere, and then confirmed. To avoid false
    alarms from concurrent writes, the caller must read in the opposite order: `state`, `held_marks`, `known_tokens`.
    """
    newest = max(held_marks, default=None)
    confirmed = state.confirmed.get(store, 0)
    # A reconciliation accepts every mark below its own, but only in the stores that confirmed its mark.
    accepted_below = min(state.settled, confirmed)
    # Tokens are compared, because a restored ledger issues the same numbers again.
    unknown_marks = [mark for mark in held_marks if mark.token not in known_tokens and mark.number >= accepted_below]
    if unknown_marks:
        text = f"the {store} is ahead of the ledger (unknown mark {max(unknown_marks).number})"
        return Divergence(store, DivergenceKind.AHEAD, text, max(unknown_marks).horizons)

    # Only confirmed marks are expected, so a crash before a mark reached the store is not a divergence.
    if (newest.number if newest else 0) < confirmed:
        mark_text = f"mark {newest.number}" if newest else "no mark"
        text = f"the {store} is behind the ledger ({mark_text}, expected {confirmed})"
        return Divergence(store, DivergenceKind.BEHIND, text, newest.horizons if newest else None)
    return None


def ledger_may_be_restored(divergences: Iterable[Divergence]) -> bool:
    """Return whether the mismatches suggest that Tiering's metadata database itself was restored."""
    return any(divergence.kind is not DivergenceKind.BEHIND for divergence in divergences)


def divergences_affecting(divergences: Iterable[Divergence], stores: Collection[str]) -> list[Divergence]:
    """Select the signs of a restore that matter for a query on the given databases.

    These are the databases' own mismatches, and those that could concern any database, such as a declared restore.
    """
    return [
        divergence
        for divergence in divergences
        if divergence.store in stores or (divergence.horizons is None and divergence.kind is not DivergenceKind.BEHIND)
    ]


def require_unaffected(
    dataset: str, begin: datetime, divergences: Sequence[Divergence], held_marks: Sequence[Mark], own_horizons: Horizons
) -> None:
    """After an unreconciled restore, raise NotReconciled if any rows from `begin` onward may have been moved.

    Args:
        dataset: The dataset's name.
        begin: The start of the period to read.
        divergences: The signs of a restore that concern this read. There must be at least one.
        held_marks: The restore detection markers in the databases that will be read.
        own_horizons: How far each dataset has been moved according to the metadata database.
    """
    other_horizons = [
        *(mark.horizons for mark in held_marks),
        *(divergence.horizons for divergence in divergences if divergence.horizons is not None),
    ]
    # Without a mark, it is unknown which rows the abandoned history had moved, so no range is safe to read.
    if not other_horizons and ledger_may_be_restored(divergences):
        raise divergence_error("read", dataset, divergences)

    all_horizons = (own_horizons, *other_horizons)
    horizon = max((horizons[dataset] for horizons in all_horizons if dataset in horizons), default=None)
    if horizon and begin < horizon:
        raise divergence_error("read", f"{dataset} before {format_time(horizon)}", divergences)


def require_lake_known(dataset: str, state: MarkState) -> None:
    """Raise NotReconciled if the metadata tables are new, the bucket has older data, and `tiering reconcile` has not
    run.
    """
    if divergences := [divergence for divergence in state.recorded if divergence.token == NEW_LEDGER.token]:
        raise divergence_error("read", dataset, divergences)


def divergence_error(operation: str, subject: str, divergences: Sequence[Divergence]) -> errors.NotReconciled:
    """Build the error for an operation that is refused after a restore, until `tiering reconcile` has run."""
    return errors.NotReconciled(operation, subject, describe_divergences(divergences), DIVERGENCE_REMEDY)


def describe_divergences(divergences: Sequence[Divergence]) -> str:
    """Return a message that says which databases or buckets no longer match Tiering's metadata after a restore."""
    details = "; ".join(divergence.text for divergence in divergences)
    return (
        "the stores have diverged after a restore or failover, and no longer match the ledger (Tiering's record of "
        f"moved data): {details}"
    )
