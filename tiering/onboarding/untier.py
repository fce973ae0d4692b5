"""Bring units back to the hot tier, and keep them there (decision 59).

The range is marked as kept first, so that no move begins in it. Then each unit is copied to the hot store and verified,
and one transaction removes it from the ledger and trashes its warm or cold copy. A table's rows arrive in a sealed
table, and reach the application only after that commit, so a repeated run cannot bring back a row that it has deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle import api as lifecycle
from tiering.lifecycle.cancel import cancel
from tiering.lifecycle.definitions.check import require_definition
from tiering.lifecycle.integrity import marks
from tiering.lifecycle.lake import lake_file, readable
from tiering.lifecycle.move_context import MoveContext, retrying
from tiering.lifecycle.planning.survey import read_grid
from tiering.lifecycle.read_copies import forget_read_copy
from tiering.model import Dataset, Form, State, Tier, Transition, Unit
from tiering.onboarding import untier_documents, untier_tables
from tiering.onboarding.untier_effects import UntierEffects
from tiering.policy.spans import EARLIEST, LATEST, overlaps
from tiering.stores.ledger import takeover, trash
from tiering.stores.ledger.kept_ranges import kept_ranges, set_kept
from tiering.stores.ledger.move_details import MoveDetails
from tiering.stores.ledger.records import OPEN_STATES, UnitRecord, superseding
from tiering.stores.ledger.units import audit
from tiering.stores.ledger.validations import forget_results
from tiering.stores.opening import Stores
from tiering.stores.postgres.connection import LOCK_TIMEOUT_MS

EFFECTS: dict[Form, UntierEffects] = {
    Form.TABLE: untier_tables.TableUntier(),
    Form.DOCUMENTS: untier_documents.DocumentUntier(),
}
SEALED = "sealed"

_patiently = retrying(errors.LeaseHeld, errors.CommitConflict, attempts=30, pause=0.1)


@dataclass(frozen=True, slots=True)
class TieredUnit:
    """A unit whose rows are outside the application's table or collection.

    Attributes:
        tier: "warm", "cold", or "sealed" for rows on their way between tiers.
        problem: why it has not come back, or not whole.
    """

    unit: Unit
    tier: str
    row_count: int
    problem: str = ""


def list_away(
    stores: Stores, dataset: Dataset, begin: datetime | None = None, end: datetime | None = None
) -> list[TieredUnit]:
    """List what `untier` would bring back, oldest first, and children before their parent. Read-only."""
    _require_request(dataset, begin, end)
    for member in dataset.family:
        require_definition(stores, member, is_untier=True)
    found: list[TieredUnit] = []
    for member in reversed(dataset.family):
        units = {m.unit.begin: TieredUnit(m.unit, SEALED, 0) for m in stores.ledger.moves(member.name, OPEN_STATES)}
        if member.form is Form.TABLE:
            units |= {u.begin: TieredUnit(u, SEALED, count) for u, count in untier_tables.list_sealed(stores, member)}
        units |= {r.unit.begin: TieredUnit(r.unit, r.tier, r.row_count) for r in _stored(stores, member)}
        found += units.values()
    wanted = [(begin or EARLIEST, end or LATEST)]
    return sorted((one for one in found if overlaps(one.unit.begin, one.unit.end, wanted)), key=lambda a: a.unit.begin)


def untier(
    stores: Stores,
    dataset: Dataset,
    begin: datetime | None,
    end: datetime | None,
    now: datetime,
    actor: str,
    progress: Callable[[str, int], None] = lambda unit, total: None,
) -> list[TieredUnit]:
    """Bring back the units that overlap `[begin, end)`, with their children. Can be killed and repeated.

    A unit that cannot come back stays readable and has a `problem` in the result. The others go on.

    Raises:
        BadArgument: the range is empty, or the dataset is a child or consists of files.
        NotReconciled: the stores diverge after a restore or failover.
    """
    _require_request(dataset, begin, end)
    marks.require_reconciled(stores, "untier", marks.stores_of(stores, dataset))
    for member in dataset.family:  # before the range is marked
        require_definition(stores, member, is_untier=True)
    with _exclusive(stores, dataset):
        _set_kept(stores, dataset, begin, end, actor, is_kept=True)
        return list(_bring_back(stores, list_away(stores, dataset, begin, end), now, actor, progress))


def resume_tiering(
    stores: Stores, dataset: Dataset, begin: datetime | None, end: datetime | None, actor: str
) -> list[tuple[datetime, datetime]]:
    """Let the policy move the units that overlap `[begin, end)` again. Return the ranges that are still kept.

    Raises:
        PermanentError: an interrupted `untier` has left one of them half copied.
    """
    with _exclusive(stores, dataset):
        kept = list_kept(stores, dataset)
        for one in list_away(stores, dataset, begin, end):
            member = lifecycle.dataset_named(stores, one.unit.dataset)
            is_begun = one.tier != SEALED and overlaps(one.unit.begin, one.unit.end, kept)
            if is_begun and member.form is Form.TABLE and untier_tables.find_sealed(stores, member, one.unit):
                hint = f"Run `tiering untier {dataset.name}` for that range first."
                raise errors.PermanentError("resume tiering of", one.unit.name, "its untier was interrupted", hint)
        _set_kept(stores, dataset, begin, end, actor, is_kept=False)
        return list_kept(stores, dataset)


def list_kept(stores: Stores, dataset: Dataset) -> list[tuple[datetime, datetime]]:
    """List the ranges of a dataset that stay in the hot tier."""
    with stores.warm.transaction("list kept ranges of", dataset.name, read_only=True) as connection:
        return kept_ranges(connection, dataset.name)


def _exclusive(stores: Stores, dataset: Dataset) -> AbstractContextManager[object]:
    return stores.warm.exclusive(f"untier {dataset.name}", "in the ledger", "Wait until it has finished.")


def _require_request(dataset: Dataset, begin: datetime | None, end: datetime | None) -> None:
    if dataset.form is Form.FILES:
        hint = "Restore archived objects with `tiering objects restore`."
        raise errors.BadArgument("untier", dataset.name, "files never leave their bucket", hint)
    if dataset.parent:
        hint = f"Run `tiering untier {dataset.root.name}`."
        raise errors.BadArgument("untier", dataset.name, "its rows return with their parent rows", hint)
    if begin and end and begin >= end:
        raise errors.BadArgument("untier", dataset.name, "the range is empty", "Give a --to after --from.")


def _stored(stores: Stores, dataset: Dataset) -> list[UnitRecord]:
    return [one for one in stores.ledger.units(dataset.name, fingerprints=False) if one.tier is not Tier.EXPIRED]


def _set_kept(
    stores: Stores, dataset: Dataset, begin: datetime | None, end: datetime | None, actor: str, *, is_kept: bool
) -> None:
    """Keep or release whole units: those that the range overlaps."""
    grid = read_grid(stores, dataset)
    begin, end = begin and grid.unit_at(begin)[0], end and grid.unit_at(end - datetime.resolution)[1]
    with stores.warm.transaction("untier", dataset.name) as connection:
        for member in dataset.family:
            set_kept(connection, member.name, begin or EARLIEST, end or LATEST, is_kept=is_kept)
        audit(connection, actor, "keep-hot" if is_kept else "resume-tiering", dataset.name, begin, {"end": end})


def _bring_back(
    stores: Stores, units: Sequence[TieredUnit], now: datetime, actor: str, progress: Callable[[str, int], None]
) -> Iterator[TieredUnit]:
    stuck: dict[datetime, str] = {}
    for one in units:
        dataset, problem = lifecycle.dataset_named(stores, one.unit.dataset), ""
        try:
            if not dataset.parent and one.unit.begin in stuck:  # the application would see rows without their children
                problem = f"it waits for its children in {stuck[one.unit.begin]}"
            else:
                _patiently(_end_move, stores, dataset, one.unit, now, actor)
                _patiently(_recall, stores, dataset, one.unit, now, actor)
                problem = EFFECTS[dataset.form].finish(stores, dataset, one.unit)
        except (errors.NotReconciled, errors.NotOwner, errors.StoreUnavailable, errors.StoreFull):
            raise
        except errors.TieringError as exc:
            problem = str(exc)
        if problem:
            stuck[one.unit.begin] = one.unit.name
        progress(one.unit.name, len(units))
        yield replace(one, problem=problem)
    marks.advance(stores)  # reveals a restore of the ledger that loses these commits


def _end_move(stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str) -> None:
    """Cancel the unit's open move, and let its last committed one retire its source."""
    with stores.warm.transaction("untier", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        if move_id := takeover.take_unit(connection, unit, "untier"):
            work = MoveContext(stores, dataset, stores.ledger.move(move_id), now, actor)
            cancel(work, connection, "an untier")
            if dataset.form is Form.DOCUMENTS and not stores.ledger.unit(dataset.name, unit.begin):
                untier_documents.trash_warm(work, connection)
    if EFFECTS[dataset.form].has_unretired_source(stores, dataset, unit):
        lifecycle.finish_open(stores, dataset, now, actor)
        raise errors.CommitConflict("untier", unit.name, "its last move has not finished", "Run it again.")


def _recall(stores: Stores, dataset: Dataset, unit: Unit, now: datetime, actor: str) -> None:
    """Copy a warm or cold unit to the hot store, and make that the authoritative copy."""
    effects, needs = EFFECTS[dataset.form], marks.stores_of(stores, dataset)
    marks.guard_move(stores, "untier", needs, advances=False)
    effects.prepare(stores, dataset)
    with stores.warm.transaction("untier", unit.name, lock_timeout_ms=LOCK_TIMEOUT_MS) as connection:
        old = takeover.lock_for_untier(connection, unit)
        if old is None or old.tier is Tier.EXPIRED:
            return
        readable.require_readable(stores, old, now)
        details = superseding(old)
        move = takeover.insert_move(connection, old.unit, Transition.UNTIER, State.COMMITTED, old.location, details)
        work = MoveContext(stores, dataset, move, now, actor)
        with effects.copied(work, connection, old):
            if old.tier is Tier.COLD:
                lake_file.withdraw(work, connection, old)
        # Running queries start again once the hot store has the rows, which another store has before our commit.
        with stores.warm.transaction("untier", unit.name) if needs else nullcontext(connection) as announcing:
            audit(announcing, actor, trash.GIVE_BACK, dataset.name, unit.begin, {"rows": old.row_count})
        if needs:  # reveals a restore of the hot store that loses the copy
            if (mark := marks.advance(stores, needs)) is None:
                raise errors.CommitConflict("untier", unit.name, "the stores diverge", "Run `tiering reconcile`.")
            work.advance(connection, work.record.state, details=MoveDetails(mark_number=mark.number))
        forget_read_copy(stores, connection, dataset, unit.begin)
        effects.retire(work, connection, old)
        takeover.end_history(connection, unit)
        takeover.forget_unit(connection, unit)
        forget_results(connection, unit)
        work.audit(connection, "untier", rows=old.row_count, tier=old.tier, location=old.location)
