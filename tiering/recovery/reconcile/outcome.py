"""Check the outcome of `tiering reconcile` against the recorded history. recovery/plan/outcome.py has the rules.

A time range is read in full only if it does not simply have the copy of its recorded version.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tiering import errors
from tiering.lifecycle import read_holds
from tiering.lifecycle.documents import count_by_unit, warm_collection
from tiering.lifecycle.integrity import stores_of
from tiering.lifecycle.plan import HOT_MONGO, HOT_POSTGRES, LAKE, WARM_MONGO, is_past_retention
from tiering.lifecycle.planning import read_expiry_reference, survey_dataset
from tiering.model import Dataset, Form, Tier, Unit
from tiering.model.marks import Divergence
from tiering.model.reconcile import Loss
from tiering.model.versions import Place, Version
from tiering.recovery.plan import outcome
from tiering.recovery.plan.outcome import DIFFERS, Expectation, Standing
from tiering.recovery.reconcile.history import OutsideHistory, read_outside_history
from tiering.recovery.reconcile.readable import count_hot_rows, measure_range
from tiering.recovery.reconcile.run import LOSS_ACTION
from tiering.stores.ledger.object_checks import list_live_objects
from tiering.stores.ledger.reconciliation import read_last_erasure_id, unreported_audit_rows
from tiering.stores.ledger.records import OPEN_STATES, UnitRecord
from tiering.stores.ledger.units import append_audit
from tiering.stores.ledger.versions import read_all_versions, read_last_number
from tiering.stores.opening import Stores

CHECK_ACTION = "reconcile-check"
"""The audit trail's record, for an interrupted run, of where the repairs began and that their outcome was checked."""


class OutcomeCheck:
    """Notes what the datasets must contain when it is created, which must be before any repair.

    With an `actor`, moves are paused, and the check is recorded in the audit trail.
    """

    def __init__(
        self,
        stores: Stores,
        datasets: Sequence[Dataset],
        divergences: Sequence[Divergence],
        now: datetime,
        actor: str | None = None,
    ) -> None:
        self._stores = stores
        self._actor = actor
        with stores.warm.transaction("begin", "the final check", read_only=actor is None) as connection:
            last_number = read_last_number(connection)
            earlier_runs = unreported_audit_rows(connection, "", CHECK_ACTION) if actor else []
            if actor and not earlier_runs:
                append_audit(connection, actor, CHECK_ACTION, "", None, {"last_version": last_number})
        outside = OutsideHistory()
        # After a finished check, the ledger is the reference: the stores may have their new marks already.
        if divergences and not any(run.get("is_done") for run in earlier_runs):
            outside = read_outside_history(stores, divergences)
            last_number = earlier_runs[0]["last_version"] if earlier_runs else last_number
        self._checks = {dataset.name: _DatasetCheck(stores, dataset, outside, last_number, now) for dataset in datasets}

    def find_losses(self, reported: Sequence[Loss]) -> list[Loss]:
        """Compare each time range with its history, and return the differences that are not among `reported`."""
        losses: list[Loss] = []
        for name, check in self._checks.items():
            named_units = {loss.unit for loss in reported if loss.dataset == name}
            # A loss without a range counts the rows of all ranges.
            if "" in named_units:
                continue
            found = [*check.find_losses(named_units)]
            if check.dataset.parent and (root := self._checks.get(check.dataset.root.name)):
                found += check.find_lost_children(root, named_units | {loss.unit for loss in found})
            losses += found if self._actor else check.without_moved_ranges(found)
        if self._actor:
            with self._stores.warm.transaction("record", "the final check") as connection:
                for loss in losses:
                    details = {name: getattr(loss, name) for name in ("unit", "row_count", "text", "is_substitution")}
                    append_audit(connection, self._actor, LOSS_ACTION, loss.dataset, None, details)
                append_audit(connection, self._actor, CHECK_ACTION, "", None, {"is_done": True})
        return losses


@dataclass(frozen=True, slots=True)
class _Range:
    """A time range before the repairs. `lineage` is from `find_lineage`, and `is_head` says that the ledger had it."""

    unit: Unit
    versions: Sequence[Version]
    lineage: Sequence[Version]
    is_head: bool


class _DatasetCheck:
    def __init__(
        self, stores: Stores, dataset: Dataset, outside: OutsideHistory, last_number: int, now: datetime
    ) -> None:
        self.dataset = dataset
        self._stores = stores
        self._now = now
        self._last_number = last_number
        ledger_versions = self._read_versions()
        has_records = any(versions[0].number <= last_number for versions in ledger_versions.values())
        self._standing, self._is_history_known = _find_standing(stores, dataset, outside, has_records=has_records)
        self._units_before = self._read_units()
        self.ranges = dict(self._read_ranges(ledger_versions, outside.versions.get(dataset.name, {})))
        self._warm_before = self._count_warm_documents()
        # Counting the hot rows of every range would take long, so it is done for those that may need a repair.
        files = self._list_files()
        doubtful = [found.unit for found in self.ranges.values() if self._may_need_repair(found, files)]
        self._hot_before = self._count_hot_rows(doubtful)

    def _read_ranges(
        self, ledger_versions: Mapping[datetime, Sequence[Version]], outside: Mapping[datetime, Sequence[Version]]
    ) -> Iterator[tuple[datetime, _Range]]:
        for begin in sorted({*ledger_versions, *outside}):
            recorded = [version for version in ledger_versions[begin] if version.number <= self._last_number]
            others = outside.get(begin, ())
            lineage = outcome.find_lineage(recorded, others, self._standing)
            record = self._units_before.get(begin)
            if lineage and record and record.fingerprint and record.location.endswith(f"/{lineage[0].key}"):
                lineage[0] = replace(lineage[0], checksum=record.fingerprint.checksum)  # a baseline has none
            versions = [*ledger_versions[begin], *others]
            unit = Unit(self.dataset.name, begin, (lineage or versions)[0].end)
            is_head = bool(lineage) and lineage[0].token in {version.token for version in ledger_versions[begin][-1:]}
            yield begin, _Range(unit, versions, lineage, is_head)

    def _may_need_repair(self, found: _Range, files: Mapping[str, int]) -> bool:
        if not found.is_head or outcome.has_lost_return(found.lineage, self._standing):
            return True
        target = found.lineage[0]
        if target.place is Place.COLD:
            return target.key not in files
        is_warm_collection = target.place is Place.WARM and self.dataset.form is Form.DOCUMENTS
        return is_warm_collection and (self._standing.is_warm_behind or not self._warm_before.get(target.begin))

    def find_losses(self, skipped_names: set[str]) -> Iterator[Loss]:
        """Yield a loss for each time range that differs from its history, except for those in `skipped_names`."""
        records = self._read_units()
        if not self._is_history_known:
            if records or self.ranges:
                text = f"{DIFFERS} no complete history of the latest moves, so it is unknown whether rows are missing"
                yield Loss(self.dataset.name, "", 0, text, is_substitution=True)
            return
        intact_keys = self._list_intact_keys()
        warm_after = self._count_warm_documents()
        hot_after = self._count_hot_rows([self.ranges[begin].unit for begin in self._hot_before])
        for begin in sorted({*self.ranges, *records}):
            record = records.get(begin)
            found = self.ranges.get(begin) or _Range(records[begin].unit, (), (), False)
            if found.unit.name in skipped_names:
                continue
            is_untouched = hot_after.get(begin) == self._hot_before.get(begin)
            is_untouched = is_untouched and warm_after.get(begin) == self._warm_before.get(begin)
            if is_untouched and self._has_recorded_copy(found, record, intact_keys):
                continue
            if loss := self._read_and_compare(found, record):
                yield loss

    def _has_recorded_copy(self, found: _Range, record: UnitRecord | None, intact_keys: set[str]) -> bool:
        """Return whether the range has the very copy that its version names, and needs no further rows."""
        if not found.lineage:
            return record is None
        target = found.lineage[0]
        if self._expect_rows(found, 0).rows_min > target.row_count:
            return False
        if not target.place.has_rows:
            return record is None or record.tier is Tier.EXPIRED
        if record is None or Place(record.tier) is not target.place:
            return False
        if target.place is Place.COLD:
            return self._stores.key(record.location) == target.key and target.key in intact_keys
        return target.begin not in self._hot_before and record == self._units_before.get(target.begin)

    def _expect_rows(self, found: _Range, hot_rows: int) -> Expectation:
        warm_rows = self._warm_before.get(found.unit.begin, 0)
        return outcome.expect_rows(found.lineage, found.versions, self._standing, hot_rows, warm_rows)

    def _read_and_compare(self, found: _Range, record: UnitRecord | None) -> Loss | None:
        unit = found.unit
        name = self.dataset.name
        if not found.versions and record and record.tier is Tier.COLD:
            return Loss(name, unit.name, 0, f"{DIFFERS} no history of this time range to compare its file with", True)
        hot_rows = self._hot_before.get(unit.begin)
        if hot_rows is None:
            [hot_rows] = count_hot_rows(self._stores, self.dataset, [unit])
        expected = self._expect_rows(found, hot_rows)
        try:
            measured = measure_range(self._stores, self.dataset, unit, record)
        except (errors.NotFound, errors.CorruptCopy) as exc:
            return Loss(name, unit.name, expected.rows_min, f"{DIFFERS} this time range unreadable: {exc.cause}")
        except (errors.InDeepArchive, errors.SchemaMismatch) as exc:
            return Loss(name, unit.name, 0, f"{DIFFERS} no way to read this time range: {exc.cause}", True)
        difference = outcome.find_difference(expected, measured.row_count, measured.checksum)
        is_short = measured.row_count < expected.rows_min
        if difference is None or (is_short and self._has_expired(unit)):
            return None
        return Loss(name, unit.name, *difference, is_substitution=not is_short)

    def find_lost_children(self, root: _DatasetCheck, skipped_names: set[str]) -> Iterator[Loss]:
        """Yield a loss for each time range whose parent rows were stored, but whose waiting children are lost."""
        if not self._standing.is_hot_lost and self._standing.hot_mark is None:
            return
        for begin, parent in root.ranges.items():
            unit = replace(parent.unit, dataset=self.dataset.name)
            lineage = self.ranges[begin].lineage if begin in self.ranges else ()
            owed_rows = outcome.count_owed_children(parent.lineage, lineage, unit.dataset)
            if not owed_rows or unit.name in skipped_names:
                continue
            [hot_rows] = count_hot_rows(self._stores, self.dataset, [unit])
            if hot_rows < owed_rows:
                text = f"{DIFFERS} that these rows are lost, although their parent rows in {root.dataset.name} are not"
                yield Loss(unit.dataset, unit.name, owed_rows - hot_rows, text)

    def without_moved_ranges(self, losses: Sequence[Loss]) -> list[Loss]:
        """Leave out the time ranges that a concurrent move has changed during the check, or is changing."""
        if not losses:
            return []
        moved = {move.unit.name for move in self._stores.ledger.moves(self.dataset.name, OPEN_STATES)}
        for begin, versions in self._read_versions().items():
            if versions[-1].number > self._last_number:
                moved.add(Unit(self.dataset.name, begin, versions[-1].end).name)
        return [loss for loss in losses if loss.unit not in moved]

    def _has_expired(self, unit: Unit) -> bool:
        stores = self._stores
        root = self.dataset.root
        reference = read_expiry_reference(stores, root, *survey_dataset(stores, root), self._now)
        return is_past_retention(root, unit, reference) and not read_holds(stores, self.dataset).reason_for(unit)

    def _read_units(self) -> dict[datetime, UnitRecord]:
        return {record.unit.begin: record for record in self._stores.ledger.units(self.dataset.name)}

    def _read_versions(self) -> dict[datetime, list[Version]]:
        with self._stores.warm.transaction("read the history of", self.dataset.name, read_only=True) as connection:
            return defaultdict(list, read_all_versions(connection, self.dataset.name))

    def _list_files(self) -> dict[str, int]:
        return {stat.key: stat.size for stat in self._stores.objects.list(f"lake/{self.dataset.name}/")}

    def _list_intact_keys(self) -> set[str]:
        """List the files in use that have their recorded size, and that no check has found damaged."""
        with self._stores.warm.transaction("list objects of", self.dataset.name, read_only=True) as connection:
            live_objects = list_live_objects(connection, self.dataset.name)
        sizes = {self._stores.key(live.location): live.size_bytes for live in live_objects if not live.problem}
        return {key for key, size in self._list_files().items() if sizes.get(key) == size}

    def _count_hot_rows(self, units: Sequence[Unit]) -> dict[datetime, int]:
        counts = count_hot_rows(self._stores, self.dataset, units)
        return {unit.begin: count for unit, count in zip(units, counts, strict=True)}

    def _count_warm_documents(self) -> dict[datetime, int]:
        if self.dataset.form is not Form.DOCUMENTS:
            return {}
        counts = count_by_unit(warm_collection(self._stores, self.dataset), self.dataset)
        return {unit.begin: count for unit, count in counts.items()}


def _find_standing(
    stores: Stores, dataset: Dataset, outside: OutsideHistory, *, has_records: bool
) -> tuple[Standing, bool]:
    """Say where a dataset's databases stand, and whether every version that they have seen is known."""
    numbers = defaultdict(int, {store: mark.number for store, mark in outside.marks.items()})
    databases = stores_of(stores, dataset)
    leader = max(databases & outside.ahead, key=numbers.__getitem__, default=None)
    # A dataset may join the policy only after a new ledger's first reconciliation.
    terms = [version.term for versions in outside.versions.get(dataset.name, {}).values() for version in versions]
    is_inherited = not has_records and any(term < outside.ended_terms.start for term in terms)
    if leader is None and (outside.is_ledger_new or is_inherited):
        # The bucket gets versions just before their mark, so it may have some of its newest mark too.
        standing = Standing(numbers[LAKE] + 1, is_hot_lost=True, ended_terms=outside.ended_terms)
        return standing, LAKE in outside.complete_stores or not outside.is_ledger_new

    seen_below = numbers[leader] if leader else None
    lagging = {store for store in databases if store in outside.behind or numbers[store] < (seen_below or 0)}
    if dataset.form is Form.DOCUMENTS and stores.hot_documents.url == stores.warm_documents.url:
        lagging = {HOT_MONGO, WARM_MONGO} if HOT_MONGO in lagging else set()  # one database has only the hot mark
    standing = Standing(seen_below, is_warm_behind=WARM_MONGO in lagging, ended_terms=outside.ended_terms)
    for hot in lagging & {HOT_POSTGRES, HOT_MONGO}:
        erasure_ids = {store: mark.ids.get("erasure", 0) for store, mark in outside.marks.items()}
        with stores.warm.transaction("read", "the erasures", read_only=True) as connection:
            last_id = max(read_last_erasure_id(connection), *erasure_ids.values(), 0)
        standing = replace(standing, hot_mark=numbers[hot], has_later_erasure=last_id > erasure_ids.get(hot, 0))
    return standing, leader is None or leader in outside.complete_stores
