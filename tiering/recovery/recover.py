"""Recover for real: bring stores back into the places where the platform will use them, all to one common moment.

What lives in a place is overwritten only when a person approved, in words that name the moment and the places. What was
brought back is verified as in a drill before it is said to be good.
Does not: start the platform; that is a person's decision, by docs/runbooks/restore.md.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from tiering import errors
from tiering.backup.interface import StoreBackups
from tiering.model.backup import StoreName
from tiering.model.text import markdown
from tiering.policy.instants import EXAMPLE, parse_instant
from tiering.recovery.plan.drill import choose_points, find_hole

log = logging.getLogger(__name__)

LATEST = "latest"


@dataclass(frozen=True, slots=True)
class Step:
    """One store's part: where it goes, what is there now (empty: nothing), what it rests on."""

    store: StoreName
    source: str
    place: str
    occupant: str
    backup_id: str


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What a recovery will do, for a person to decide on. Holds no secret: places are shown without passwords."""

    at: datetime
    steps: tuple[Step, ...]

    @property
    def moment(self) -> str:
        """The moment in words."""
        return f"{self.at:%Y-%m-%d %H:%M:%S}Z"

    @property
    def needs_approval(self) -> bool:
        """Tell whether anything lives in a place."""
        return any(step.occupant for step in self.steps)

    @property
    def phrase(self) -> str:
        """The words with which a person approves."""
        stores = " ".join(step.store for step in self.steps if step.occupant) or "nothing"
        return f"overwrite {stores} with {self.moment}"

    @property
    def markdown(self) -> str:
        """The plan as a page."""
        lines = [
            f"# Recovery to {self.moment}",
            "",
            "| store | rests on | goes to | what lives there |",
            "|---|---|---|---|",
        ]
        lines += [
            f"| {step.store}/{step.source} | {step.backup_id} "
            f"| {markdown(step.place)} | {markdown(step.occupant or 'nothing')} |"
            for step in self.steps
        ]
        if self.needs_approval:
            lines += ["", f"**Something lives there and will be overwritten.** To approve, write: `{self.phrase}`"]
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class Recovered:
    """What became of one store."""

    store: StoreName
    place: str
    is_good: bool
    text: str


def plan_recovery(sources: Sequence[StoreBackups], to: str, into: Mapping[str, str]) -> RecoveryPlan:
    """Choose the common moment and look into the places. Changes nothing.

    `to` is an instant with time zone, or `latest`; `into` has places by `store` or `store/source`.

    Raises:
        BadArgument: no such store, or the moment is in reach of none; the message says what is.
    """
    chosen = _chosen(sources, into)
    windows = [backups.window() for backups, _ in chosen]
    points = choose_points(windows, 0)
    if not points:
        raise errors.BadArgument("recover to", to, "there is no moment that all these stores can be brought back to")
    newest, oldest = points[0].at, points[-1].at
    at = newest if to == LATEST else parse_instant(to, f"Write {LATEST}, or {EXAMPLE}.")
    if not oldest <= at <= newest:
        cause = f"all these stores reach from {oldest.isoformat()} to {newest.isoformat()}"
        raise errors.BadArgument("recover to", to, cause, "Choose a moment between; or fewer stores.")
    if hole := find_hole(windows, at):
        cause = f"the archived oplog has a gap from {hole[0].isoformat()} to {hole[1].isoformat()}"
        raise errors.BadArgument("recover to", to, cause, "Choose a moment before or after it; or fewer stores.")
    steps = tuple(
        Step(
            backups.store,
            backups.source,
            backups.redact(place),
            backups.occupant(place),
            backups.newest().backup.backup_id,
        )
        for backups, place in chosen
    )
    return RecoveryPlan(at, steps)


def recover(
    sources: Sequence[StoreBackups], into: Mapping[str, str], plan: RecoveryPlan, approved_by: str
) -> list[Recovered]:
    """Carry a plan out.

    Where nobody approved, nothing that lives is touched.

    Raises:
        HeldError: a place lives and nobody approved, or it did not live when the plan was made. Nothing was written.
    """
    chosen = _chosen(sources, into)
    planned = {(step.store, step.source): step for step in plan.steps}
    for backups, place in chosen:
        step = planned[backups.store, backups.source]
        occupant = backups.occupant(place)
        if occupant and (not approved_by or not step.occupant):
            cause = f"{step.place} lives: {occupant}"
            raise errors.HeldError("recover", backups.store, cause, f"A person has to approve: {plan.phrase!r}.")
    log.warning("recovery to %s approved by %s", plan.moment, approved_by or "nobody: all places are empty")
    outcomes = []
    for backups, place in chosen:
        step = planned[backups.store, backups.source]
        try:
            text = backups.recover(plan.at, place, is_approved=bool(approved_by))
            outcomes.append(Recovered(backups.store, step.place, True, f"{backups.store}: {text}"))
        except errors.TieringError as exc:
            outcomes.append(Recovered(backups.store, step.place, False, f"{backups.store}: FAILED: {exc}"))
    return outcomes


def _chosen(sources: Sequence[StoreBackups], into: Mapping[str, str]) -> list[tuple[StoreBackups, str]]:
    known: dict[str, StoreBackups] = {}
    for backups in sources:
        known |= {str(backups.store): backups, f"{backups.store}/{backups.source}": backups}
    for name, place in into.items():
        if name not in known or not place:
            hint = f"There are backups of {', '.join(sorted({f'{o.store}/{o.source}' for o in sources}))}."
            raise errors.BadArgument("recover", name, "no backup of such a store, or no place for it", hint)
    return [(known[name], place) for name, place in into.items()]
