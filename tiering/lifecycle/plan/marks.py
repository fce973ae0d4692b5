"""High-water marks, and the rule by which they show that the stores are at different points in time."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Any

from tiering import errors

LAKE, HOT_POSTGRES, HOT_MONGO, WARM_MONGO = "lake", "hot PostgreSQL", "hot MongoDB", "warm MongoDB"
LEDGER = "ledger"

SEQUENCES = ("move", "erasure", "trash", "hold")
"""The ledger's tables whose ids appear in names outside the ledger, such as `trash_news_17`."""

REMEDY = "Run `tiering reconcile`; with `--dry-run` it shows what it would repair."

Horizons = Mapping[str, datetime]
"""Dataset → the end of its newest unit that has left the hot tier. No later row has ever moved."""


class DivergenceKind(StrEnum):
    """How a store differs from the ledger."""

    AHEAD = "ahead"
    BEHIND = "behind"
    DECLARED = "declared"


@dataclass(frozen=True, slots=True, order=True)
class Mark:
    """A point in the ledger's history. A restored ledger reuses numbers, but never the random token.

    Attributes:
        ids: the last id that each of `SEQUENCES` had issued.
        rows: dataset → how many of its rows were warm or cold.
    """

    number: int
    token: str
    horizons: Horizons = field(default_factory=dict, compare=False)
    ids: Mapping[str, int] = field(default_factory=dict, compare=False)
    rows: Mapping[str, int] = field(default_factory=dict, compare=False)

    def to_json(self) -> dict[str, Any]:
        """Return the mark as the stores hold it."""
        horizons = horizons_to_json(self.horizons)
        counts = {"ids": dict(self.ids), "rows": dict(self.rows)}
        return {"number": self.number, "token": self.token, "horizons": horizons, **counts}

    @classmethod
    def from_json(cls, stored: Any) -> Mark | None:
        """Parse a stored mark. Return None if there is none or it is malformed."""
        try:
            ids = {name: int(stored["ids"][name]) for name in SEQUENCES if name in stored["ids"]}
            rows = {dataset: int(count) for dataset, count in stored["rows"].items()}
            return cls(int(stored["number"]), str(stored["token"]), horizons_from_json(stored["horizons"]), ids, rows)
        except (TypeError, KeyError, ValueError, AttributeError, OverflowError):
            return None


@dataclass(frozen=True, slots=True)
class Divergence:
    """One store is at another point in time than the ledger.

    Attributes:
        horizons: those of the store's own history; None if it has no mark.
        token: identifies a declaration; empty for the other kinds.
    """

    store: str
    kind: DivergenceKind
    text: str
    horizons: Horizons | None = None
    token: str = ""


NEW_LEDGER = Divergence(
    LEDGER, DivergenceKind.DECLARED, "the ledger is new, and knows none of the lake's rows", None, "new"
)
"""Unlike a restored database, a new one does not have the rows of the lake's unknown units in its other tiers."""


@dataclass(frozen=True, slots=True)
class MarkState:
    """What the ledger knows of the other stores.

    Attributes:
        settled: the number of the last reconciliation's mark, or 0.
        confirmed: store → the highest number that it has received.
        accepted: the tokens of the declarations that a reconciliation has answered.
        recorded: the divergences seen since the last reconciliation.
        is_standby: the ledger is a replica, which lags by another amount than the other stores' replicas.
    """

    settled: int = 0
    confirmed: Mapping[str, int] = field(default_factory=dict)
    accepted: Collection[str] = ()
    recorded: tuple[Divergence, ...] = ()
    is_standby: bool = False

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> MarkState:
        """Parse the state as the ledger returns it."""
        return cls(**{**stored, "recorded": tuple(map(_seen, stored["recorded"]))})


def _seen(row: Mapping[str, Any]) -> Divergence:
    horizons = None if row["horizons"] is None else horizons_from_json(row["horizons"])
    return Divergence(row["store"], DivergenceKind(row["kind"]), row["text"], horizons, row["token"])


def horizons_to_json(horizons: Horizons) -> dict[str, str]:
    """Convert horizons to JSON."""
    return {dataset: end.isoformat() for dataset, end in horizons.items()}


def horizons_from_json(stored: Mapping[str, str]) -> Horizons:
    """Parse the result of `horizons_to_json`."""
    return {dataset: datetime.fromisoformat(end) for dataset, end in stored.items()}


def compare(store: str, held: Sequence[Mark], known: Collection[str], state: MarkState) -> Divergence | None:
    """Compare the marks that a store holds with the ledger. `known` has the tokens among them that the ledger has.

    A mark is committed in the ledger, then written to a store, then confirmed. So that a concurrent writer causes no
    false alarm, the caller reads in the opposite order: `state`, then `held`, then `known`.
    """
    newest, confirmed = max(held, default=None), state.confirmed.get(store, 0)
    # A reconciliation numbers its mark above all that it has seen, and so accepts them, in the stores that took part.
    accepted_below = min(state.settled, confirmed)
    if unknown := [mark for mark in held if mark.token not in known and mark.number >= accepted_below]:
        text = f"the {store} is ahead of the ledger (unknown mark {max(unknown).number})"
        return Divergence(store, DivergenceKind.AHEAD, text, max(unknown).horizons)
    if (newest.number if newest else 0) < confirmed:
        has = f"mark {newest.number}" if newest else "no mark"
        text = f"the {store} is behind the ledger ({has}, expected {confirmed})"
        return Divergence(store, DivergenceKind.BEHIND, text, newest.horizons if newest else None)
    return None


def went_back(found: Iterable[Divergence]) -> bool:
    """Return whether the ledger itself may have been restored."""
    return any(one.kind is not DivergenceKind.BEHIND for one in found)


def affecting(found: Iterable[Divergence], stores: Collection[str]) -> list[Divergence]:
    """Keep the divergences that concern a read of these stores: their own, and those that no mark attributes to one."""
    return [
        one for one in found if one.store in stores or (one.horizons is None and one.kind is not DivergenceKind.BEHIND)
    ]


def require_unaffected(
    dataset: str, begin: datetime, found: Sequence[Divergence], held: Sequence[Mark], own: Horizons
) -> None:
    """Raise NotReconciled unless no history has moved a row of the dataset from `begin` or later.

    Args:
        dataset: its name.
        begin: the start of the range to read.
        found: the divergences that concern the read; at least one.
        held: the marks of the stores that it reads.
        own: the horizons of the ledger.
    """
    others = [*(mark.horizons for mark in held), *(one.horizons for one in found if one.horizons is not None)]
    if not others and went_back(found):  # nothing says how far the abandoned history had come
        raise refusal("read", dataset, found)
    horizon = max((horizons[dataset] for horizons in (own, *others) if dataset in horizons), default=None)
    if horizon and begin < horizon:
        raise refusal("read", f"{dataset} before {horizon:%Y-%m-%d %H:%M}Z", found)


def require_lake_known(dataset: str, state: MarkState) -> None:
    """Raise NotReconciled if the ledger is newer than the lake, and has yet to take back its rows."""
    if found := [divergence for divergence in state.recorded if divergence.token == NEW_LEDGER.token]:
        raise refusal("read", dataset, found)


def refusal(operation: str, subject: str, found: Sequence[Divergence]) -> errors.NotReconciled:
    """Build the error for an operation that must wait until the stores are reconciled."""
    return errors.NotReconciled(operation, subject, describe(found), REMEDY)


def describe(found: Sequence[Divergence]) -> str:
    """Describe all divergences in one clause."""
    return f"the stores have diverged after a restore or failover: {'; '.join(one.text for one in found)}"
