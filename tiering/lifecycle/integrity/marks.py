"""Detect that a database or bucket was restored or failed over, and block moves and deletes until it is checked.

`tiering reconcile` does that check, and makes the systems consistent again.

Around each change that spans several systems, Tiering creates a numbered marker (a *high-water mark*). It commits the
marker in its metadata database, writes it to the other databases and buckets, and then records that they have it. A
system with an unknown marker is ahead of the metadata, and a system that lacks a recorded marker is behind. Such a
mismatch is called a *divergence*. This works whichever tool did the restore.

plan/marks.py contains the comparison, and docs/decisions/0032-high-water-marks.md explains the design.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from tiering import errors
from tiering.lifecycle.integrity import anchors
from tiering.lifecycle.plan import marks
from tiering.lifecycle.plan.marks import HOT_MONGO, HOT_POSTGRES, LAKE, LEDGER, WARM_MONGO
from tiering.lifecycle.stores.mark_holders import HeldMarks, LakeHolder, MarkHolder, open_mark_holders
from tiering.lifecycle.stores.version_copies import write_version_copies
from tiering.model import Dataset
from tiering.model.buckets import is_directory
from tiering.model.kinds import select_by_kind
from tiering.model.marks import SEQUENCES, Divergence, DivergenceKind, Mark
from tiering.stores.hints import MOVED_LAKE_HINT
from tiering.stores.ledger import marks as mark_ledger
from tiering.stores.ledger.age_rule import put_age_rule_undecided
from tiering.stores.ledger.installation import sample_lake_file
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.versions import mark_copied
from tiering.stores.opening import Stores
from tiering.stores.ports import Bucket

log = logging.getLogger(__name__)

EVERY_STORE = frozenset({LAKE, HOT_POSTGRES, HOT_MONGO, WARM_MONGO})

IDS_SKIPPED = 10_000
"""How many extra IDs to skip after the metadata database is restored, because the last IDs it issued are not known."""

RETRY_SECONDS = 60.0
"""How long moves stop contacting an unreachable database or bucket that they do not need."""

_retry_at: dict[tuple[str, str], float] = {}
"""The monotonic time at which to retry each unreachable database or bucket, keyed by (metadata database URL, name)."""


def find_divergences(stores: Stores) -> tuple[Divergence, ...]:
    """Return the signs that a database or bucket was restored to a different time than Tiering's metadata.

    The result is empty if all agree. Unreachable systems are skipped, and nothing is written.
    """
    return _MarkCheck(stores, is_thorough=True).found


def record_divergences(stores: Stores) -> tuple[Divergence, ...]:
    """Check whether a database or bucket was restored, and save the mismatches so that they persist until
    reconciled.
    """
    return _MarkCheck(stores, is_thorough=True).record_divergences()


def require_reconciled(stores: Stores, operation: str, needs: Collection[str] = ()) -> None:
    """Refuse an operation if a database or bucket was restored and `tiering reconcile` has not run yet.

    The check is skipped during the reconciliation itself.

    Raises:
        NotOwner: The database is a copy or belongs to another installation. Reconciling would not help.
        NotReconciled: A restore or failover was detected.
        TieringError: A database or bucket in `needs` cannot be read.
    """
    if not stores.is_reconciling:
        _MarkCheck(stores, needs, is_thorough=True).require_owner(operation).require_no_divergence(operation)


def _require_recorded_directory(stores: Stores, operation: str) -> None:
    """Refuse an operation if the lake's directory was renamed, because all recorded files would seem to be gone.

    It may also be somebody's copy, whose marks must neither be advanced nor be recorded as a sign of a restore.
    """
    with stores.warm.transaction("locate", "the lake", read_only=True) as connection:
        location = sample_lake_file(connection)
    if location and not location.startswith(stores.location("lake/")):
        cause = f"the recorded file {location} is not in the configured lake {stores.lake_bucket}"
        raise errors.NotReconciled(operation, "refused", cause, MOVED_LAKE_HINT)


def warn_if_diverged(stores: Stores) -> None:
    """Log a warning if a restore has not been reconciled yet. Dry runs and plans use this instead of failing."""
    if not stores.is_reconciling and (divergences := find_divergences(stores)):
        log.warning("%s. This result may be wrong. %s", *explain_divergences(stores, divergences))


def explain_divergences(stores: Stores, divergences: Sequence[Divergence]) -> tuple[str, str]:
    """Return a message and a remedy for databases or buckets that do not match Tiering's metadata.

    The remedy is normally `tiering reconcile`, but not for a staging copy or another database that does not own them.
    """
    if refusal := stores.ownership.survey([divergence.store for divergence in divergences]).refusal:
        return refusal.cause, refusal.hint
    return marks.describe_divergences(divergences), marks.DIVERGENCE_REMEDY


def advance_marks(stores: Stores, needs: Collection[str] = ()) -> Mark | None:
    """Write a new restore detection marker to every reachable database and bucket, and return the marker.

    If an unreconciled restore is detected, write no marker and return None.

    Raises:
        TieringError: A database or bucket in `needs` cannot be read or written.
    """
    check = _MarkCheck(stores, needs).require_owner("write a high-water mark")
    return None if check.record_divergences() else check.advance()


def guard_move(stores: Stores, operation: str, needs: Collection[str], *, advances: bool) -> None:
    """Before a step of a move, raise NotReconciled if a database or bucket was restored and not reconciled.

    With `advances`, also write a new restore detection marker. This is cheaper than doing the two things separately.
    """
    check = _MarkCheck(stores, needs, is_hasty=True).require_owner(operation)
    if not stores.is_reconciling:
        check.require_no_divergence(operation)
    # A new mark would overwrite the evidence of a divergence. Only `settle_divergences` may do that.
    if advances and not check.found:
        check.advance()


def require_reconciled_read(stores: Stores, dataset: Dataset, begin: datetime) -> None:
    """Refuse to read a dataset's rows from `begin` onward if an unreconciled restore could make the result incomplete.

    Only the databases with the hot and warm rows are checked, because a missing Parquet file fails the read anyway.

    Raises:
        NotReconciled: A database was restored, and rows from `begin` or later had been moved before or after the
            restore.
    """
    needs = stores_of(stores, dataset)
    if stores.is_reconciling:
        return
    # The hot and warm rows are in the ledger's database, so a restore cannot have separated them from the ledger.
    if not needs:
        marks.require_lake_known(dataset.name, mark_ledger.read_state(stores.warm))
        return

    horizons = mark_ledger.read_horizons(stores.warm, [dataset.name])
    # No unit in this range has moved, so the read must not depend on the warm server being reachable.
    if horizons.get(dataset.name, begin) <= begin:
        needs -= {WARM_MONGO}
    check = _MarkCheck(stores, needs, only=needs)
    if divergences := marks.divergences_affecting(check.found, needs):
        try:
            marks.require_unaffected(dataset.name, begin, divergences, check.marks, horizons)
        except errors.NotReconciled as exc:
            raise errors.NotReconciled(exc.operation, exc.subject, *explain_divergences(stores, divergences)) from None


def stores_of(stores: Stores, dataset: Dataset) -> frozenset[str]:
    """Return the names of the databases that hold a dataset's hot and warm rows, other than the metadata database."""
    table_stores = [] if stores.is_one_database else [HOT_POSTGRES]
    names: list[str] = select_by_kind(dataset, table=table_stores, documents=[HOT_MONGO, WARM_MONGO], files=[])
    return frozenset(names)


def detect_used_lake(stores: Stores) -> None:
    """Block reads until `tiering reconcile` has run, if new, empty metadata tables are used with a bucket that was in
    use.
    """
    if mark_ledger.is_ledger_unused(stores.warm):
        check = _MarkCheck(stores, only={LAKE})
        if any(divergence.kind is DivergenceKind.AHEAD for divergence in check.found):
            # Only the lost ledger knew by which rule the lake's rows were kept.
            with stores.warm.transaction("record", "the age rule") as connection:
                put_age_rule_undecided(connection)
            mark_ledger.record_divergences(stores.warm, [marks.NEW_LEDGER], check.state.settled)


def declare_divergence(stores: Stores, reason: str) -> None:
    """Record that a restore has happened, which blocks moves until `tiering reconcile` runs.

    This is written to both the metadata database and S3. It is enough if one of the writes succeeds.
    """
    token = secrets.token_hex(16)
    try:
        mark_ledger.record_divergences(
            stores.warm, [_declared_divergence(token, reason)], mark_ledger.read_state(stores.warm).settled
        )
    except errors.TieringError:
        LakeHolder(stores.objects).declare(token, reason)
        return
    with suppress(errors.TieringError):
        LakeHolder(stores.objects).declare(token, reason)


def declare_in_bucket(objects: Bucket, reason: str) -> None:
    """Record on S3 that a restore has happened, which blocks moves. This works during a recovery, when no database is
    running.
    """
    LakeHolder(objects).declare(secrets.token_hex(16), reason)


def read_newest_marks(stores: Stores) -> dict[str, Mark]:
    """Read the whole newest marker of each database and bucket that has one."""
    check = _MarkCheck(stores, is_thorough=True)
    newest = {name: max(held_marks.marks) for name, held_marks in check.held.items() if held_marks.marks}
    if LAKE in newest:
        newest[LAKE] = LakeHolder(stores.objects).read_full_mark(newest[LAKE])
    return newest


def newest_mark_number(stores: Stores, store: str) -> int:
    """Return the number of the newest restore detection marker in a database or bucket, or 0 if it has none."""
    return max((mark.number for mark in _MarkCheck(stores, {store}, only={store}).marks), default=0)


def skip_used_ids(stores: Stores) -> None:
    """Advance the metadata tables' sequences past the IDs issued before a restore, so that no object name is reused."""
    check = _MarkCheck(stores, EVERY_STORE, is_thorough=True)
    check.skip_used_ids()
    # No other store gets this mark. It makes the versions that are written from now on sort after all earlier ones.
    check.new_mark()


def copy_all_versions(stores: Stores) -> None:
    """Write the whole history of time ranges to the bucket again, so that the earlier copies are no longer needed.

    Raises:
        NotReconciled: The earlier copies may have versions that the ledger has lost.
    """
    check = _MarkCheck(stores, {LAKE}).require_owner("sweep")
    check.require_no_divergence("sweep")
    check.advance(copies_everything=True)


def settle_divergences(stores: Stores, actor: str, summary: dict[str, int] | None = None) -> None:
    """Accept the current state of all databases and buckets after a restore, so that moves and cleanup can run again.

    This is safe to interrupt and repeat. The reconciliation's `summary` is written to the audit trail in the same
    transaction. If moves resumed without that record, the next reconciliation would repeat this one's deletes on newer
    rows.

    Raises:
        TieringError: A configured database or bucket is unreachable. Moves stay blocked.
    """
    check = _MarkCheck(stores, EVERY_STORE, is_thorough=True)
    # Record first: once the new mark is written, the stores no longer show the divergence.
    mark_ledger.record_divergences(stores.warm, check.found, check.state.settled)
    # This also raises the next mark's number above the abandoned marks, so that the new mark supersedes them.
    check.skip_used_ids()

    abandoned = anchors.find_abandoned(stores, went_back=marks.ledger_may_be_restored(check.found))
    # A restored bucket may lack versions that the ledger has recorded as copied.
    is_lake_behind = any((found.store, found.kind) == (LAKE, DivergenceKind.BEHIND) for found in check.found)
    mark, uncopied = check.new_mark(copies_everything=is_lake_behind)
    write_version_copies(stores.objects, mark, uncopied)
    for holder in check.holders.values():
        holder.write(mark, None)

    # Moves resume with this commit, so it comes after every store has the new mark.
    with stores.warm.transaction("settle", "the high-water marks") as connection:
        mark_ledger.confirm_mark(connection, check.holders, mark.number)
        mark_ledger.mark_settled(connection, mark.number)
        mark_copied(connection, [version["number"] for version in uncopied])
        if check.found or abandoned:
            anchors.accept_abandoned(connection, actor, [divergence.text for divergence in check.found], abandoned)
        if summary is not None:
            append_audit(connection, actor, "reconcile", "", None, summary)


def outdated_keys(stores: Stores) -> list[str]:
    """List the S3 keys of old restore detection markers, which the cleanup job can delete because a newer one is
    confirmed.
    """
    confirmed = mark_ledger.read_state(stores.warm).confirmed.get(LAKE, 0)
    lake = LakeHolder(stores.objects)
    # The confirmed mark itself must stay, or the lake would appear to be behind.
    return [lake.key(mark) for mark in lake.read(0).marks if mark.number < confirmed]


def _declared_divergence(token: str, reason: str) -> Divergence:
    return Divergence(LEDGER, DivergenceKind.DECLARED, reason, None, token)


@dataclass
class _MarkCheck:
    """Detects restores by comparing the marker in each database and bucket with Tiering's metadata.

    The comparison runs when the instance is created.

    Attributes:
        needs: The databases and buckets whose errors are raised. Others are skipped if they are unreachable.
        only: The databases and buckets to read.
        is_thorough: Whether to read older markers on S3 too, because one from before a restore may have arrived late.
        is_hasty: Whether to skip systems that were unreachable a moment ago, unless they are in `needs`.
    """

    stores: Stores
    needs: Collection[str] = ()
    only: Collection[str] = EVERY_STORE
    is_thorough: bool = False
    is_hasty: bool = False

    def __post_init__(self) -> None:
        # The order matters: the confirmations, then the stores' marks, then the ledger's tokens. It is the reverse of
        # the order in `advance`, so a concurrent writer cannot cause a false divergence.
        self.state = mark_ledger.read_state(self.stores.warm)
        self.holders: dict[str, MarkHolder] = {}
        self.held: dict[str, HeldMarks] = {}
        for name, holder in open_mark_holders(self.stores, frozenset(self.needs)).items():
            is_unreachable = self.is_hasty and time.monotonic() < _retry_at.get(self._retry_key(name), 0)
            if name in self.only and (name in self.needs or not is_unreachable):
                with self._tolerate_unreachable(name):
                    self.held[name] = self._read_marks(name, holder)
                    self.holders[name] = holder
        self.marks = [mark for held_marks in self.held.values() for mark in held_marks.marks]
        self.known = mark_ledger.known_tokens(self.stores.warm, self.marks)

        recorded_keys = {(divergence.store, divergence.kind, divergence.token) for divergence in self.state.recorded}
        self.new = [
            divergence
            for divergence in self._compare_stores()
            if (divergence.store, divergence.kind, divergence.token) not in recorded_keys
        ]
        # The replicas of a standby region lag by different amounts, which must not be reported as a restore.
        if self.state.is_standby and self.is_thorough:
            self.new = []
        self.found = (*self.state.recorded, *self.new)

    def _read_marks(self, name: str, holder: MarkHolder) -> HeldMarks:
        held_marks = holder.read(0 if self.is_thorough else self.state.confirmed.get(name, 0))
        if name != LAKE or held_marks.marks or (self.stores.is_reconciling and is_directory(self.stores.lake_bucket)):
            return held_marks
        if location := mark_ledger.lake_location(self.stores.warm):
            # A lake without marks may be a wrong bucket setting rather than a restore. This call raises in that case.
            self.stores.key(location)
        return held_marks

    def _retry_key(self, name: str) -> tuple[str, str]:
        return self.stores.warm.url.get_secret_value(), name

    @contextmanager
    def _tolerate_unreachable(self, name: str) -> Iterator[None]:
        """Log and suppress errors from a database or bucket that is not needed, and let moves skip it for
        `RETRY_SECONDS`.
        """
        try:
            yield
        except errors.TieringError as exc:
            if name in self.needs:
                raise
            log.info("high-water mark skipped store=%s cause=%s", name, exc.cause)
            _retry_at[self._retry_key(name)] = time.monotonic() + RETRY_SECONDS
        else:
            _retry_at.pop(self._retry_key(name), None)

    def _compare_stores(self) -> Iterator[Divergence]:
        for name, held_marks in self.held.items():
            divergence = marks.compare_marks(name, held_marks.marks, self.known, self.state)
            if isinstance(lake := self.holders[name], LakeHolder):
                yield from self._lake_divergences(lake, held_marks, divergence)
            elif divergence:
                yield divergence

    def _lake_divergences(
        self, lake: LakeHolder, held_marks: HeldMarks, divergence: Divergence | None
    ) -> Iterator[Divergence]:
        """Yield the signs on S3 that a restore has happened: a mismatching marker, a declared restore or an unknown
        audit hash.
        """
        if divergence:
            # The lake's marks were read from their keys, which do not have the horizons.
            if held_marks.marks:
                newest_mark = lake.read_full_mark(max(held_marks.marks))
                divergence = replace(divergence, horizons=newest_mark.horizons)
            yield divergence
        elif not held_marks.marks:
            # An installation from before marks existed may have been restored already. Its newest anchor shows that.
            newest_anchors = sorted(anchors.list_anchors(lake.objects))[-1:]
            for anchor in anchors.find_unmatched(self.stores.warm, newest_anchors):
                text = (
                    f"the lake stores a hash of audit link {anchor.position}, which Tiering's ledger does not contain"
                )
                yield Divergence(LAKE, DivergenceKind.AHEAD, text)
        for token in held_marks.declarations:
            if token not in self.state.accepted:
                yield _declared_divergence(token, lake.read_reason(token))

    def record_divergences(self) -> tuple[Divergence, ...]:
        """Save newly found signs of a restore, and return all of them. Nothing is saved if the metadata database is not
        writable.
        """
        if self.new:
            with suppress(errors.StoreUnavailable, errors.NotFound, errors.AccessDenied):
                mark_ledger.record_divergences(self.stores.warm, self.new, self.state.settled)
        return self.found

    def require_owner(self, operation: str) -> _MarkCheck:
        """Raise NotOwner unless the buckets and MongoDB servers that were read belong to this database. Return
        `self`.
        """
        ownership = self.stores.ownership
        if is_directory(self.stores.lake_bucket) and not self.stores.is_reconciling:
            _require_recorded_directory(self.stores, operation)
        # `require` writes a claim to the stores that lack one. While the stores diverge they are only surveyed, because
        # a replaced server must stay empty until it is restored.
        ownership.require(operation, () if self.found else self.holders, self.needs)
        if self.found and (refusal := ownership.survey(self.holders).refusal):
            raise refusal.error(operation)
        return self

    def require_no_divergence(self, operation: str) -> None:
        """Raise NotReconciled if a database or bucket was restored and `tiering reconcile` has not run yet."""
        if self.record_divergences():
            raise marks.divergence_error(operation, "refused", self.found)

    def new_mark(self, *, copies_everything: bool = False) -> tuple[Mark, list[dict[str, Any]]]:
        """Create the next restore detection marker in the metadata database. Return it, and the versions to copy."""
        dataset_names = (dataset.name for dataset in self.stores.policies.datasets)
        token = secrets.token_hex(16)
        return mark_ledger.add_mark(self.stores.warm, token, dataset_names, copies_everything=copies_everything)

    def advance(self, *, copies_everything: bool = False) -> Mark:
        """Create a new restore detection marker, write it to each reachable database and bucket, and record which ones
        have it.
        """
        # A crash is safe at any point: no store gets a mark that the ledger lacks, and the ledger confirms no mark that
        # a store lacks.
        mark, uncopied = self.new_mark(copies_everything=copies_everything)
        written_stores = []
        for name, holder in self.holders.items():
            with self._tolerate_unreachable(name):
                if isinstance(holder, LakeHolder):
                    write_version_copies(holder.objects, mark, uncopied)
                holder.write(mark, self.state.confirmed.get(name, 0))
                written_stores.append(name)
        with self.stores.warm.transaction("confirm", "a high-water mark") as connection:
            mark_ledger.confirm_mark(connection, written_stores, mark.number)
            if uncopied and LAKE in written_stores:
                mark_copied(connection, [version["number"] for version in uncopied])
        return mark

    def skip_used_ids(self) -> None:
        """Advance the metadata tables' sequences past the IDs that, according to the markers, were issued before a
        restore.
        """
        unknown_marks: list[Mark] = []
        for name, held_marks in self.held.items():
            if mark := max((mark for mark in held_marks.marks if mark.token not in self.known), default=None):
                holder = self.holders[name]
                unknown_marks.append(holder.read_full_mark(mark) if isinstance(holder, LakeHolder) else mark)
        if unknown_marks:
            ids = {}
            for sequence in SEQUENCES:
                ids[sequence] = max(mark.ids.get(sequence, 0) for mark in unknown_marks) + IDS_SKIPPED
            mark_ledger.skip_numbers(self.stores.warm, max(unknown_marks).number, ids)
