"""Notice that a store was restored or failed over, and stop moves and destruction until the stores are reconciled.

Around each change that spans stores, a high-water mark is committed in the ledger, written to the other stores, and
confirmed in the ledger. A store with a mark that the ledger does not know is ahead of it; a store without a mark that
the ledger confirmed is behind. This holds whichever tool did the restore. plan/marks.py has the rule, and
docs/decisions/0032-high-water-marks.md the reasons.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle.integrity import anchors
from tiering.lifecycle.plan import marks
from tiering.lifecycle.plan.marks import HOT_MONGO, HOT_POSTGRES, LAKE, LEDGER, WARM_MONGO, DivergenceKind, Mark
from tiering.lifecycle.plan.marks import Divergence as Divergence
from tiering.lifecycle.stores import mark_ledger
from tiering.lifecycle.stores.mark_holders import HeldMarks, LakeHolder, MarkHolder, holders
from tiering.model import Dataset, Form
from tiering.stores.objects.s3 import S3Objects
from tiering.stores.opening import Stores

log = logging.getLogger(__name__)

EVERY_STORE = frozenset({LAKE, HOT_POSTGRES, HOT_MONGO, WARM_MONGO})

IDS_SKIPPED = 10_000
"""Skipped beyond the ids in an abandoned mark, because that history may have issued more after its last mark."""

RETRY_SECONDS = 60.0
"""How long moves leave alone a store that was unreachable and that they do not need."""

_retry_at: dict[tuple[str, str], float] = {}
"""(The ledger's URL, store) → the time of the next attempt, by the monotonic clock."""


def divergences(stores: Stores) -> tuple[Divergence, ...]:
    """Return how the stores differ from the ledger; empty if they agree. Read-only. Unreachable stores are skipped."""
    return _MarkCheck(stores, is_thorough=True).found


def notice(stores: Stores) -> tuple[Divergence, ...]:
    """Like `divergences`, but also record them in the ledger, so that they last until `settle`."""
    return _MarkCheck(stores, is_thorough=True).record()


def require_reconciled(stores: Stores, operation: str, needs: Collection[str] = ()) -> None:
    """Refuse an operation while the stores diverge, unless `stores.is_reconciling`.

    Raises:
        NotOwner: the database is a copy or a stranger, for which reconciling is no remedy.
        NotReconciled: the stores diverge.
        TieringError: one of the stores named in `needs` cannot be read.
    """
    if not stores.is_reconciling:
        _MarkCheck(stores, needs, is_thorough=True).require_owner(operation).require(operation)


def warn_if_diverged(stores: Stores) -> None:
    """Log a warning while the stores diverge. For dry runs and plans, which go on working."""
    if not stores.is_reconciling and (found := divergences(stores)):
        log.warning("%s. This result may be wrong. %s", *explain(stores, found))


def explain(stores: Stores, found: Sequence[Divergence]) -> tuple[str, str]:
    """Return the cause and the remedy of divergences. A copy or a stranger has them too, and must not reconcile."""
    if refusal := stores.ownership.survey([divergence.store for divergence in found]).refusal:
        return refusal.cause, refusal.hint
    return marks.describe(found), marks.REMEDY


def advance(stores: Stores, needs: Collection[str] = ()) -> Mark | None:
    """Write a new mark to every reachable store and return it. Does nothing while the stores diverge.

    Raises:
        TieringError: one of the stores named in `needs` cannot be read or written.
    """
    check = _MarkCheck(stores, needs).require_owner("write a high-water mark")
    return None if check.record() else check.advance()


def guard_move(stores: Stores, operation: str, needs: Collection[str], *, advances: bool) -> None:
    """Run `require_reconciled` and, if `advances`, `advance` for a step of a move, with one cheap check for both."""
    check = _MarkCheck(stores, needs, is_hasty=True).require_owner(operation)
    if not stores.is_reconciling:
        check.require(operation)
    if advances and not check.found:
        check.advance()


def require_readable(stores: Stores, dataset: Dataset, begin: datetime) -> None:
    """Refuse to read a dataset from `begin` on if a divergence could make the answer short. Read-only.

    Only the stores that hold the dataset's hot and warm rows are checked: a missing lake object fails the read itself.

    Raises:
        NotReconciled: the stores diverge, and either history has moved rows from `begin` or later.
    """
    needs = stores_of(stores, dataset)
    if stores.is_reconciling:
        return
    if not needs:
        marks.require_lake_known(dataset.name, mark_ledger.read_state(stores.warm))
        return
    own = mark_ledger.read_horizons(stores.warm, [dataset.name])
    if own.get(dataset.name, begin) <= begin:
        needs -= {WARM_MONGO}
    check = _MarkCheck(stores, needs, only=needs)
    if found := marks.affecting(check.found, needs):
        try:
            marks.require_unaffected(dataset.name, begin, found, check.marks, own)
        except errors.NotReconciled as exc:
            raise errors.NotReconciled(exc.operation, exc.subject, *explain(stores, found)) from None


def stores_of(stores: Stores, dataset: Dataset) -> frozenset[str]:
    """Name the stores outside the ledger's database that hold a dataset's hot and warm rows."""
    if dataset.form is Form.DOCUMENTS:
        return frozenset({HOT_MONGO, WARM_MONGO})
    return frozenset({HOT_POSTGRES} if dataset.form is Form.TABLE and not stores.is_one_database else ())


def notice_used_lake(stores: Stores) -> None:
    """Stop reads until the stores are reconciled, if a ledger that has never had a dataset meets a lake with rows."""
    if mark_ledger.is_unused(stores.warm):
        check = _MarkCheck(stores, only={LAKE})
        if any(divergence.kind is DivergenceKind.AHEAD for divergence in check.found):
            mark_ledger.record(stores.warm, [marks.NEW_LEDGER], check.state.settled)


def declare(stores: Stores, reason: str) -> None:
    """Declare that the stores diverge, in the ledger and in the lake. Either is enough if the other fails."""
    token = secrets.token_hex(16)
    try:
        mark_ledger.record(stores.warm, [_declared(token, reason)], mark_ledger.read_state(stores.warm).settled)
    except errors.TieringError:
        LakeHolder(stores.objects).declare(token, reason)
        return
    with suppress(errors.TieringError):
        LakeHolder(stores.objects).declare(token, reason)


def declare_in(objects: S3Objects, reason: str) -> None:
    """Declare that the stores diverge, in the lake's bucket alone: during a recovery there may be no database."""
    LakeHolder(objects).declare(secrets.token_hex(16), reason)


def abandoned_mark(stores: Stores, store: str) -> Mark | None:
    """Return a store's newest mark that the ledger does not know, if it has one."""
    check = _MarkCheck(stores, {store}, only={store})
    return max((mark for mark in check.marks if mark.token not in check.known), default=None)


def newest_number(stores: Stores, store: str) -> int:
    """Return the number of a store's newest mark; 0 if it has none."""
    return max((mark.number for mark in _MarkCheck(stores, {store}, only={store}).marks), default=0)


def skip_used_ids(stores: Stores) -> None:
    """Move the ledger's sequences past every id of an abandoned history, so that its names are not reused."""
    _MarkCheck(stores, EVERY_STORE, is_thorough=True).skip_used_ids()


def settle(stores: Stores, actor: str) -> None:
    """Accept the stores' present state, and let moves and the sweep run again. Can be killed and repeated.

    Raises:
        TieringError: a configured store is unreachable. The divergence stays.
    """
    check = _MarkCheck(stores, EVERY_STORE, is_thorough=True)
    # Record first: once the new mark is written, the stores no longer show the divergence.
    mark_ledger.record(stores.warm, check.found, check.state.settled)
    check.skip_used_ids()
    abandoned = anchors.abandoned(stores, went_back=marks.went_back(check.found))
    mark = check.new_mark()
    for holder in check.holders.values():
        holder.write(mark, None)
    with stores.warm.transaction("settle", "the high-water marks") as connection:
        mark_ledger.confirm(connection, check.holders, mark.number)
        mark_ledger.mark_settled(connection, mark.number)
        if check.found or abandoned:
            anchors.accept(connection, actor, [one.text for one in check.found], abandoned)


def outdated_keys(stores: Stores) -> list[str]:
    """List the keys of the lake's marks that a confirmed later mark has replaced, for the sweep."""
    confirmed, lake = mark_ledger.read_state(stores.warm).confirmed.get(LAKE, 0), LakeHolder(stores.objects)
    return [lake.key(mark) for mark in lake.read(0).marks if mark.number < confirmed]


def _declared(token: str, reason: str) -> Divergence:
    return Divergence(LEDGER, DivergenceKind.DECLARED, reason, None, token)


@dataclass
class _MarkCheck:
    """One comparison of the stores with the ledger, made on creation.

    Attributes:
        needs: the stores whose errors are raised. The others are left out if they are unreachable.
        only: the stores to read.
        is_thorough: also read the lake's older marks, where one of an abandoned history may have arrived late.
        is_hasty: do not wait again for a store that was unreachable a moment ago, unless it is needed.
    """

    stores: Stores
    needs: Collection[str] = ()
    only: Collection[str] = EVERY_STORE
    is_thorough: bool = False
    is_hasty: bool = False

    def __post_init__(self) -> None:
        self.state = mark_ledger.read_state(self.stores.warm)
        self.holders: dict[str, MarkHolder] = {}
        self.held: dict[str, HeldMarks] = {}
        for name, holder in holders(self.stores, frozenset(self.needs)).items():
            is_away = self.is_hasty and time.monotonic() < _retry_at.get(self._key(name), 0)
            if name in self.only and (name in self.needs or not is_away):
                with self._reaching(name):
                    self.held[name], self.holders[name] = self._read(name, holder), holder
        self.marks = [mark for held in self.held.values() for mark in held.marks]
        self.known = mark_ledger.known_tokens(self.stores.warm, self.marks)
        recorded = {(one.store, one.kind, one.token) for one in self.state.recorded}
        self.new = [one for one in self._compare() if (one.store, one.kind, one.token) not in recorded]
        if self.state.is_standby and self.is_thorough:  # a standby region's lag is no restore
            self.new = []
        self.found = (*self.state.recorded, *self.new)

    def _read(self, name: str, holder: MarkHolder) -> HeldMarks:
        held = holder.read(0 if self.is_thorough else self.state.confirmed.get(name, 0))
        if name == LAKE and not held.marks and (location := mark_ledger.lake_location(self.stores.warm)):
            self.stores.key(location)  # raises if the setting names another bucket, which is no restore
        return held

    def _key(self, name: str) -> tuple[str, str]:
        return self.stores.warm.url.get_secret_value(), name

    @contextmanager
    def _reaching(self, name: str) -> Iterator[None]:
        """Raise the errors of a needed store; note those of any other."""
        try:
            yield
        except errors.TieringError as exc:
            if name in self.needs:
                raise
            log.info("high-water mark skipped store=%s cause=%s", name, exc.cause)
            _retry_at[self._key(name)] = time.monotonic() + RETRY_SECONDS
        else:
            _retry_at.pop(self._key(name), None)

    def _compare(self) -> Iterator[Divergence]:
        for name, held in self.held.items():
            found = marks.compare(name, held.marks, self.known, self.state)
            if isinstance(lake := self.holders[name], LakeHolder):
                yield from self._in_lake(lake, held, found)
            elif found:
                yield found

    def _in_lake(self, lake: LakeHolder, held: HeldMarks, found: Divergence | None) -> Iterator[Divergence]:
        """Complete the lake's divergence, and add what only the lake shows: declarations and audit anchors."""
        if found:
            yield replace(found, horizons=lake.complete(max(held.marks)).horizons) if held.marks else found
        elif not held.marks:  # an installation from before marks existed may have been restored already
            for anchor in anchors.unmatched(self.stores.warm, sorted(anchors.listed(lake.objects))[-1:]):
                text = f"the lake has an anchor of audit link {anchor.position}, which the ledger does not know"
                yield Divergence(LAKE, DivergenceKind.AHEAD, text)
        for token in held.declarations:
            if token not in self.state.accepted:
                yield _declared(token, lake.reason(token))

    def record(self) -> tuple[Divergence, ...]:
        """Record the new divergences and return all. A ledger that is read-only or not installed cannot keep them."""
        if self.new:
            with suppress(errors.StoreUnavailable, errors.NotFound, errors.AccessDenied):
                mark_ledger.record(self.stores.warm, self.new, self.state.settled)
        return self.found

    def require_owner(self, operation: str) -> _MarkCheck:
        """Raise NotOwner unless the database owns the stores that were read. Return this check."""
        ownership = self.stores.ownership
        ownership.require(operation, () if self.found else self.holders, self.needs)  # leaves a replaced store empty
        if self.found and (refusal := ownership.survey(self.holders).refusal):
            raise refusal.error(operation)
        return self

    def require(self, operation: str) -> None:
        """Raise NotReconciled if the stores diverge."""
        if self.record():
            raise marks.refusal(operation, "refused", self.found)

    def new_mark(self) -> Mark:
        """Commit a mark in the ledger."""
        return mark_ledger.add_mark(
            self.stores.warm, secrets.token_hex(16), (d.name for d in self.stores.policies.datasets)
        )

    def advance(self) -> Mark:
        """Commit a mark, write it to the stores that were read, and confirm it for those that took it."""
        mark, written = self.new_mark(), []
        for name, holder in self.holders.items():
            with self._reaching(name):
                holder.write(mark, self.state.confirmed.get(name, 0))
                written.append(name)
        with self.stores.warm.transaction("confirm", "a high-water mark") as connection:
            mark_ledger.confirm(connection, written, mark.number)
        return mark

    def skip_used_ids(self) -> None:
        """Move the sequences past the marks that the ledger does not know."""
        unknown: list[Mark] = []
        for name, held in self.held.items():
            if mark := max((mark for mark in held.marks if mark.token not in self.known), default=None):
                holder = self.holders[name]
                unknown.append(holder.complete(mark) if isinstance(holder, LakeHolder) else mark)
        if unknown:
            ids = {name: max(mark.ids.get(name, 0) for mark in unknown) + IDS_SKIPPED for name in marks.SEQUENCES}
            mark_ledger.skip_numbers(self.stores.warm, max(unknown).number, ids)
